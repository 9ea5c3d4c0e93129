"""Methods with syncers between real processes: parity, and what kill -9 costs."""

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from gossamer import cli
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.net.certs import issue
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.syncers.syncer import SyncerProcess
from gossamer.comm.state import shared_tensors
from gossamer.decoupled.letters import LOST
from gossamer.deployment import job_of
from gossamer.errors import ConfigError
from gossamer.launch.local.resuming import first_round
from gossamer.recipe.loading import load_recipe
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.transfer.donor import digest
from gossamer.sim.simulate import simulate
from harnesses.launching import rounds_done
from harnesses.polling import wait_until
from harnesses.processes import PATIENCE_S, SHORT_DEADLINE_S, Cluster
from harnesses.scavenging_runs import goes_on, has_merged, newest
from harnesses.tiers import scheduled

Start = Callable[..., Cluster]

# All M are waited for, and the update is due at once: nothing is left to the machine's speed.
IN_STEP: dict[str, Any] = {"inner_steps": 6, "quorum": 4, "due_steps": 0}


@pytest.mark.standard
@pytest.mark.parametrize(
    "given",
    [
        {"fragments": 3, "syncers": 2, "codec": "int8", "codec_down": "bf16", "quorum": 2},
        *scheduled(
            {"fragments": 1, "merge": "average"},
            {"fragments": 3, "syncers": 2, "syncers_divide": "learners", "codec": "int4"},
        ),
    ],
    ids=["syncers-divide-fragments", "one-fragment", "syncers-divide-learners"],
)
def test_a_run_that_waits_for_all_equals_the_simulators_bit_for_bit(
    cluster: Start, given: dict[str, Any]
) -> None:
    settings = IN_STEP | given
    run = cluster(
        method="decoupled_diloco", hyperparameters=settings, workers=settings["quorum"],
        rounds=3, hidden=800,
    )  # fmt: skip
    run.start_all()
    job = run.job
    simulated = simulate(method=job.method, task=job.task, training=job.training, seed=job.seed)
    ends = run.finish()
    for worker, end in ends.items():
        parameters = torch.frombuffer(bytearray.fromhex(end["parameters"]), dtype=torch.float32)
        assert torch.equal(parameters, simulated.parameters[worker]), worker
    syncers = [process.wait("end")["summary"] for process in run.syncers.values()]
    sent = {
        kind: sum(s["bytes_by_kind"].get(kind, 0) for s in syncers)
        + sum(end["summary"]["bytes_by_kind"].get(kind, 0) for end in ends.values())
        for kind in simulated.summary["bytes_by_kind"]
    }
    assert sent == simulated.summary["bytes_by_kind"]


ENDLESS = 100_000
LOOSE: dict[str, Any] = {
    "method": "decoupled_diloco",
    "hyperparameters": {"inner_steps": 4, "fragments": 2, "due_steps": 1},
    "workers": 2,
    "rounds": ENDLESS,
    "step_time_s": 0.06,  # faster learners take the CPU time that their syncer needs
    "deadline_s": 5.0,
    "checkpoint_every": 0,
}


@pytest.mark.extended
@pytest.mark.parametrize("point", ["sending:fragment", *scheduled("training")])
def test_a_learner_that_is_killed_holds_up_nobody_and_catches_up(
    cluster: Start, point: str
) -> None:
    run = cluster(**LOOSE)
    in_round = 2 if point == "training" else 0  # letters belong to no round
    run.start_all({1: [(point, in_round)]})
    run.workers[1].wait("held")
    syncer, others = run.syncers[0], run.others(1)
    run.workers[1].kill()
    goes_on(others)
    version = max(newest(syncer, "durable")["versions"])
    has_merged(syncer, 0, version)
    assert run.coordinator.wait("lost", worker=1)["cause"] == "crash"

    run.start(1)
    joined = run.workers[1].wait("joined")
    donor = run.workers[joined["donor"]]
    assert donor.wait("boundary", round=joined["round"])["digest"] == joined["digest"]
    # It reports, is asked, gives, and is merged: against what it has taken since.
    has_merged(syncer, 1, max(newest(syncer, "durable")["versions"]))
    goes_on(run.workers.values())


def test_a_learner_trains_while_its_checkpoint_is_written(cluster: Start) -> None:
    """The checkpoint has the state of the boundary all the same."""
    run = cluster(**{**LOOSE, "workers": 1, "hidden": 800, "checkpoint_every": 1, "saves": True})
    run.start_all({0: [("writing", 1), ("writing", 2)]})
    learner = run.workers[0]
    learner.wait("held", round=1)
    learner.wait("completed", round=2)
    assert not learner.find("boundary", round=1)  # it is reported when it is saved
    learner.go()
    learner.wait("held", round=2)
    learner.kill()
    _, (replica,) = run.job.build_engine().new_replicas(1)
    checkpoints = WorkerCheckpoints(run.folder / "worker-000")
    state = checkpoints.load(1, replica, run.job.method.init(replica))
    saved = digest([replica.parameters, *shared_tensors(state).values()])
    assert saved == learner.wait("boundary", round=1)["digest"]


@pytest.mark.standard
@pytest.mark.parametrize(
    ("point", "hidden"), [("saving", 800), *scheduled(("saving", 16), ("sending:update", 16))]
)
def test_a_syncer_that_is_killed_loses_nothing_merged_and_comes_back(
    cluster: Start, point: str, hidden: int
) -> None:
    """In the middle of its writing, or when what it wrote is about to be told."""
    run = cluster(**LOOSE | {"checkpoint_every": 1}, hidden=hidden)  # the larger: by fragments
    number = 4 if point == "saving" else 0
    for worker in range(2):
        run.start(worker)
    run.start_syncer(hold=[(point, number)])
    syncer = run.syncers[0]
    syncer.wait("held")
    syncer.kill()
    kept = newest(syncer, "durable")
    if point == "saving":
        assert list((run.folder / "syncer-000").glob(".merge-*"))
    goes_on(run.workers.values(), rounds=3)  # nobody waits for it
    assert run.coordinator.wait("lost", worker=2)["cause"] == "crash"
    told = [newest(process, "position")["versions"] for process in run.workers.values()]

    run.start_syncer()
    entered = run.syncers[0].wait("entered")
    assert entered == {**kept, **{name: entered[name] for name in ("event", "at")}}
    for versions in told:
        assert all(mine <= its for mine, its in zip(versions, entered["versions"], strict=True))
    for learner in range(2):
        has_merged(run.syncers[0], learner, max(entered["versions"]))
    for process in run.workers.values():
        process.wait_until(
            "update of the syncer that is back",
            lambda learner: min(newest(learner, "position")["versions"]) > max(entered["versions"]),
        )


@pytest.mark.extended
def test_a_syncer_that_has_lost_its_disk_goes_on_from_a_learners_values(cluster: Start) -> None:
    run = cluster(**{**LOOSE, "workers": 1})
    run.start_all()
    has_merged(run.syncers[0], 0, 20)
    run.syncers[0].kill()
    shutil.rmtree(run.folder / "syncer-000")
    syncer = run.start_syncer()
    has_merged(syncer, 0, 20)
    # Its merges follow those that were lost, and none is of the seed's values.
    versions = {version for saved in syncer.find("durable") for version in saved["versions"]}
    assert min(versions - {LOST}) > 10
    assert "from the weights of worker 0" in syncer.wait("warning", code="restored")["message"]


@pytest.mark.extended
@pytest.mark.parametrize("syncers", [2, *scheduled(1)])
def test_a_learner_without_its_disk_resumes_from_the_syncers(cluster: Start, syncers: int) -> None:
    given = {**IN_STEP, "quorum": 1, "waits": True, "fragments": 2, "syncers": syncers}
    run = cluster(**{**LOOSE, "workers": 1, "hyperparameters": given, "checkpoint_every": 1})
    run.start_all()
    run.workers[0].wait("boundary", round=6)
    run.workers[0].kill()
    run.syncers[0].kill()
    version = max(newest(run.syncers[0], "durable")["versions"])
    first_loss = run.workers[0].wait("boundary", round=1)["loss"]
    syncer, learner = run.start_syncer(), run.start(0)
    resumed = learner.wait("boundary")["round"]
    assert resumed >= 4
    assert learner.wait("boundary", round=resumed + 1)["loss"] < first_loss
    syncer.wait_until(
        "later merges", lambda it: any(e["versions"][0] > version + 12 for e in it.find("durable"))
    )
    assert not syncer.find("warning", code="restored")  # which would reset the outer momentum


@pytest.mark.extended
def test_a_run_whose_syncer_stays_away_writes_its_result_and_fails(cluster: Start) -> None:
    run = cluster(**{**LOOSE, "workers": 1, "rounds": 6, "saves": True})
    run.start_all({0: [("training", 1)]})
    learner = run.workers[0]
    learner.wait("held")
    run.syncers[0].kill()
    learner.wait("lost", worker=1)
    learner.go()
    error = learner.wait("error")
    assert error["type"] == "RunFailed" and "merge from syncer 0: it is away" in error["message"]
    assert (run.folder / "worker-000" / "final.safetensors").is_file()
    assert "it is away" in run.coordinator.wait("end")["status"]["failure"]


@pytest.mark.extended
def test_where_syncers_divide_learners_the_other_does_the_work_of_one_that_is_killed(
    cluster: Start,
) -> None:
    given = {**LOOSE["hyperparameters"], "syncers": 2, "syncers_divide": "learners"}
    timing = {"step_time_s": 0.1, "deadline_s": SHORT_DEADLINE_S}
    run = cluster(**{**LOOSE, **timing, "hyperparameters": given})
    run.start_all()
    killed, other = run.syncers.values()
    has_merged(other, 0, 0)
    killed.kill()
    run.coordinator.wait("lost", worker=2)
    version = max(newest(other, "durable")["versions"])
    for learner in range(2):  # in both fragments
        has_merged(other, learner, version)
    run.start_syncer(0)
    version = max(newest(other, "durable")["versions"])
    has_merged(run.syncers[0], 0, version)


@pytest.mark.extended
def test_a_syncer_that_was_given_up_takes_its_place_again(cluster: Start) -> None:
    """Stopped for longer than its lease; it goes on from its disk, in the same process."""
    run = cluster(**{**LOOSE, "workers": 1, "deadline_s": 3.0})
    run.start_all()
    syncer = run.syncers[0]
    has_merged(syncer, 0, 0)
    syncer.stop()
    run.coordinator.wait("lost", worker=1)
    goes_on(run.workers.values())
    syncer.resume()
    syncer.wait("out_of_sync")
    entered = syncer.wait("entered", count=2)
    has_merged(syncer, 0, max(entered["versions"]))


@pytest.mark.extended
def test_a_process_that_freezes_while_it_saves_is_missed_after_the_keepalive(
    cluster: Start,
) -> None:
    """Not after the ten minutes that saving may take: its machine answers, and it does not."""
    run = cluster(**{**LOOSE, "workers": 1, "deadline_s": 3.0, "checkpoint_every": 1})
    run.start(0, step_time_s=0.2)
    syncer = run.start_syncer(hold=[("saving", 2)])
    syncer.wait("held")
    run.coordinator.wait("busy", worker=1)
    syncer.stop()
    run.coordinator.wait("lost", worker=1, timeout_s=50)  # gRPC's own time-out is a minute


@pytest.mark.extended
def test_the_run_ends_with_the_workers_and_a_finished_learner_is_not_waited_for(
    cluster: Start,
) -> None:
    given = {"inner_steps": 4, "fragments": 2, "quorum": 2, "due_steps": 1}
    run = cluster(method="decoupled_diloco", hyperparameters=given, workers=2, rounds=4)
    run.start(0)
    run.start(1, step_time_s=0.05)
    run.start_syncer()
    ends = run.finish()
    assert all(end["summary"]["rounds_completed"] == 4 for end in ends.values())
    summary = run.syncers[0].wait("end")["summary"]
    assert summary["merges"] >= 4
    assert summary["time_s"] == 0.0
    assert run.coordinator.wait("end")["status"]["phase"] == "ended"


@pytest.mark.extended
def test_a_syncer_that_hears_of_nobody_any_more_says_so(cluster: Start) -> None:
    """The workers have ended, and the coordinator with them, while it was cut off."""
    run = cluster(**{**LOOSE, "workers": 1})
    run.start(0)
    syncer = run.start_syncer(away_patience_s=1.5)
    has_merged(syncer, 0, 0)
    run.coordinator.kill()
    syncer.nothing_for("error", 3.0)  # the learner's letters keep it busy
    run.workers[0].kill()
    error = syncer.wait("error")
    assert error["type"] == "RunFailed" and "if the run has ended" in error["message"]


RECIPE = """
[task]
model = "llama-nano"
eval_sequences = 4
probe_sequences = 1
[train]
workers = 2
rounds = 2
batch_size = 1
sequence_length = 16
[method]
name = "decoupled_diloco"
inner_steps = 4
fragments = 2
[run]
world = "cluster"
threads = 1
"""


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_launch_starts_the_syncer_with_its_certificate_and_counts_what_it_sends(
    tmp_path: Path,
) -> None:
    # Learners wait for merges: without any the run would fail.
    recipe = RECIPE.replace("[method]", "[method]\nwaits = true")
    (tmp_path / "my.toml").write_text(recipe.replace("rounds = 2", "rounds = 10"))
    issue(tmp_path / "certs", 2, num_syncers=1)
    out = tmp_path / "run"
    arguments = ["launch", str(tmp_path / "my.toml"), "--out", str(out), "--json"]
    assert cli.run([*arguments, "--set", f"cluster.certificates={tmp_path / 'certs'}"]) == 0
    summary = json.loads((out / "summary.json").read_text())
    assert set(summary["bytes_by_kind"]) >= {"report", "pull", "fragment", "update"}
    merged, own = summary["records"]["merged_learners"], (out / "syncer-000" / "summary.json")
    told = json.loads(own.read_text())["records"]["merged_learners"]
    assert merged == told and told["count"] >= 1
    # What is sent by a syncer is nobody's time.
    assert 0 < summary["utilization"] <= 1 and summary["samples"] == 2 * 10 * 4 * 16
    newest = max(int(path.name[-9:]) for path in (out / "syncer-000").glob("merge-*"))
    assert abs(newest - told["count"]) <= 1  # the end may come between the two


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_a_recipes_model_its_export_and_its_replay_have_the_syncers_values(tmp_path: Path) -> None:
    (tmp_path / "my.toml").write_text(RECIPE)
    run = tmp_path / "run"
    assert cli.run(["launch", str(tmp_path / "my.toml"), "--out", str(run)]) == 0
    for command in ("export", "replay"):
        assert cli.run([command, str(run), "--out", str(tmp_path / command)]) == 0
    merge = load_file(max(run.glob("syncer-000/merge-*/syncer.safetensors")))
    (point,) = (values for name, values in merge.items() if name.endswith("point"))
    for name in ("run", "export", "replay"):
        model = load_file(tmp_path / name / "model.safetensors").values()
        assert torch.equal(torch.cat([own.flatten() for own in model]).unique(), point.unique())


def stopped_at_round(tmp_path: Path, rounds: int, out: Path) -> None:
    """A launched run that was stopped with SIGINT when all had done so many rounds."""
    log = tmp_path / "log"
    command = [sys.executable, "-m", "gossamer", "launch", str(tmp_path / "my.toml")]
    with log.open("w") as file:
        launcher = subprocess.Popen([*command, "--out", str(out)], stderr=file, stdout=file)
    try:
        wait_until(lambda: rounds_done(out) >= rounds, log.read_text, running=[launcher])
        launcher.send_signal(signal.SIGINT)
        assert launcher.wait(PATIENCE_S) == 130, log.read_text()
    finally:
        launcher.kill()
    told = log.read_text().splitlines()[-1]
    assert told.endswith(f"continue with: gossamer launch --resume {out}"), told


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_stopped_run_goes_on_from_what_each_has_and_nothing_merged_is_lost(
    tmp_path: Path,
) -> None:
    given = RECIPE.replace("rounds = 2", "rounds = 1000") + "checkpoint_every = 1\n"
    (tmp_path / "my.toml").write_text(given)
    out = tmp_path / "run"
    stopped_at_round(tmp_path, 8, out)
    stop = RunFolder(out).events("stopped")[-1]
    before = stop["totals"]["records"]["merged_tokens"]
    kept = SyncerCheckpoints(out / "syncer-000")
    run_id, merges = kept.offer().run_id, kept.numbers()[-1]
    newest = {w: WorkerCheckpoints(out / f"worker-{w:03d}").numbers()[-1] for w in (0, 1)}
    assert before["count"] > 0 and min(newest.values()) >= 8

    # The recipe's rounds cannot change; what is left of them would take too long here.
    rounds = max(newest.values()) + 6
    config = out / "config.toml"
    config.write_text(config.read_text().replace("rounds = 1000", f"rounds = {rounds}"))
    resume = ["launch", "--resume", str(out)]
    merged = out / "syncer-000"
    merged.rename(tmp_path / "aside")  # it would start again from the learners' values
    assert first_round(out, 2, rounds, syncers=1) == (run_id, max(newest.values()))
    shutil.rmtree(merged, ignore_errors=True)
    (tmp_path / "aside").rename(merged)

    assert cli.run(resume) == 0
    run = RunFolder(out)
    entries = {e["worker"]: (e["start"], e["round"]) for e in run.events("entry")}
    assert entries == {
        **{worker: ("checkpoint", round_) for worker, round_ in newest.items()},
        2: ("checkpoint", merges),
    }
    own = json.loads((merged / "summary.json").read_text())
    assert own["run_id"] == run_id and own["merges"] > merges
    for worker, done in newest.items():
        end = json.loads((out / f"worker-{worker:03d}" / "summary.json").read_text())
        assert end["rounds_completed"] == rounds
        assert end["samples"] == (rounds - done) * 4 * 16  # those left, no other
    # What was done and merged goes on being counted, and each round is told once.
    summary = run.summary()
    assert summary["samples"] == stop["totals"]["samples"] + sum(
        (rounds - done) * 4 * 16 for done in newest.values()
    )
    after, here = summary["records"]["merged_tokens"], own["records"]["merged_tokens"]
    assert here["count"] > 0 and after["count"] == before["count"] + here["count"]
    assert [event["round"] for event in run.events("round")] == list(range(1, rounds + 1))


def test_a_syncer_that_the_method_does_not_have_is_refused(tmp_path: Path) -> None:
    (tmp_path / "my.toml").write_text(RECIPE)
    recipe = load_recipe(tmp_path / "my.toml", [])
    with pytest.raises(ConfigError, match="there is no syncer 1"):
        SyncerProcess(job_of(recipe), ProcessLink("127.0.0.1:1"), folder=tmp_path, index=1)
