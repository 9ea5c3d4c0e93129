"""`gossamer rollback` between real processes, against runs that were never interrupted."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import gossamer as gm
from gossamer.cluster.model.selection import read_label, select_models
from gossamer.core.files.checkpoint_folders import complete, read_sealed
from gossamer.lab.replay.conductor import Replay
from gossamer.lab.replay.tapes import read_tapes
from gossamer.launch.rollback import roll_back
from gossamer.runtime.membership.protocol import RollbackRequest
from harnesses.command_line import Outcome, gossamer
from harnesses.joining import coordinator
from harnesses.processes import Cluster
from harnesses.scavenging_runs import has_merged, newest
from harnesses.tiers import scheduled

__all__ = ["gossamer"]

pytestmark = pytest.mark.processes

Command = Callable[..., Outcome]
KEEPS = {"saves": True, "workers": 2, "coordinator_settings": {"milestone_every": 3}}


def finished(run: Cluster) -> list[str]:
    """Wait for the end of a run, and return the workers' parameters."""
    parameters = [end["parameters"] for end in run.finish().values()]
    for syncer in run.syncers.values():
        syncer.wait("end")
    run.coordinator.end()
    run.coordinator.wait_until("end", lambda it: it.ended)
    return parameters


def again(run: Cluster) -> list[str]:
    run.start_coordinator()
    run.start_all()
    return finished(run)


@pytest.mark.standard
@pytest.mark.parametrize(
    "method", ["diloco", *scheduled("factored_gossip", "gasloc", "local_mixvr")]
)
def test_a_rollback_without_changes_ends_with_the_same_bits(
    cluster: Callable[..., Cluster], gossamer: Command, method: str
) -> None:
    run = cluster(method=method, hyperparameters={"inner_steps": 4}, rounds=8, **KEEPS)
    run.start_all()
    uninterrupted = finished(run)
    store = str(run.folder / "run.sqlite")
    assert gossamer("rollback", store, "--json").json == {"rounds": [3, 6, 7, 8]}
    refused = gossamer("rollback", store, "--to", "4")
    assert refused.code == 2 and "3, 6, 7, 8" in refused.error_line
    assert gossamer("rollback", store, "--to", "3").code == 0
    assert again(run) == uninterrupted
    assert run.workers[0].find("boundary")[0]["round"] == 3
    (aside,) = run.folder.glob("worker-001/abandoned-*")
    assert list(complete(aside)) == [6, 7, 8] and (aside / "final.safetensors").is_file()
    if method == "diloco":
        assert gossamer("rollback", store, "--to", "3", "--skip-data").code == 0
        skipped = again(run)
        replayed = Replay(read_tapes(run.folder), run.job).run()
        assert [one.vectors[0].numpy().tobytes().hex() for one in replayed] == skipped
        assert skipped != uninterrupted


@pytest.mark.extended
def test_a_site_that_was_away_brings_nothing_back_even_without_the_store(
    cluster: Callable[..., Cluster], gossamer: Command
) -> None:
    run = cluster(method="diloco", hyperparameters={"inner_steps": 2}, rounds=8, **KEEPS)
    run.start_all()
    uninterrupted = finished(run)
    assert gossamer("rollback", str(run.folder), "--to", "3").code == 0
    away = run.folder / "worker-001"
    assert select_models(away).rounds == 3  # no site knows it yet
    run.start_coordinator()
    run.start(0)
    run.coordinator.wait("waiting")
    run.workers[0].kill()
    run.coordinator.kill()
    assert select_models(run.folder).rounds == 3
    for file in run.folder.glob("run.sqlite*"):
        file.unlink()
    assert select_models(away).rounds == 3  # only the other site knows it
    run.start_coordinator()
    run.start(1)
    run.coordinator.wait("entry", worker=1)
    run.start(0)
    assert finished(run) == uninterrupted
    assert run.workers[1].find("boundary")[0]["round"] == 3


@pytest.mark.extended
@pytest.mark.parametrize("waits", [False, *scheduled(True)])
def test_a_running_run_goes_back_with_its_syncer(
    cluster: Callable[..., Cluster], gossamer: Command, waits: bool
) -> None:
    options = {"inner_steps": 4} | (
        {"quorum": 2} if waits else {"codec": "int8", "codec_down": "int8"}
    )
    run = cluster(
        method="decoupled_diloco", hyperparameters=options, rounds=10**4, step_time_s=0.02, **KEEPS
    )
    run.start_all()
    run.workers[0].wait_until(
        "round 3", lambda _: 3 in gossamer("rollback", run.address, "--json").json["rounds"]
    )
    run.workers[0].wait("boundary", round=8)
    own = run.folder / "syncer-000"
    kept = read_sealed(own / "round-000003")
    has_merged(run.syncers[0], 0, kept["state"]["step"])
    assert gossamer("rollback", str(run.folder), "--to", "3").code == 0
    run.coordinator.wait_until("end", lambda it: it.ended)
    last = max(complete(own, "merge-"))
    if waits:  # otherwise the syncer's step at a learner's round depends on timing
        assert 2 * 4 <= kept["state"]["step"] <= 4 * 4
    run.start_coordinator()
    run.start_all()
    assert run.syncers[0].wait("back")["merge"] == kept["merge"] < last
    resumed = [run.workers[worker].wait("boundary")["round"] for worker in (0, 1)]
    assert (resumed[0] if waits else min(resumed)) == 3  # a later learner joins the run where it is
    has_merged(run.syncers[0], 0, kept["state"]["step"])
    run.syncers[0].wait_until("round 6", lambda _: 6 in complete(own))
    assert read_label(own / "round-000006")["generation"] > 0
    assert not any("momentum of zero" in e["message"] for e in run.syncers[0].find("warning"))


@pytest.mark.extended
@pytest.mark.parametrize("hidden", [16, *scheduled(800)])
def test_a_syncer_that_saves_by_rounds_survives_a_kill_a_stop_and_a_rollback(
    cluster: Callable[..., Cluster], gossamer: Command, hidden: int
) -> None:
    run = cluster(
        method="decoupled_diloco", hyperparameters={"inner_steps": 4, "quorum": 2}, rounds=10**4,
        step_time_s=0.02, hidden=hidden, checkpoint_every=3, **KEEPS,
    )  # fmt: skip
    own = run.folder / "syncer-000"

    def stop() -> None:
        assert gossamer("stop", run.address).code == 0
        for process in (run.coordinator, run.syncers[0], *run.workers.values()):
            process.wait_until("end", lambda it: it.ended)

    run.start(0)
    run.start(1)
    syncer = run.start_syncer(hold=[("saving", merge) for merge in range(1, 30)])
    syncer.wait("held")
    has_merged(syncer, 0, 16)  # in the round after the next, while the disk hangs
    syncer.kill()
    syncer = run.start_syncer()
    assert syncer.wait("back")["merge"] == 0
    syncer.wait("warning", code="restored")
    has_merged(syncer, 1, 10 * 4)
    stop()
    run.start_coordinator()
    run.start_all()
    assert run.syncers[0].wait("entered")["versions"] >= newest(syncer, "durable")["versions"]
    has_merged(run.syncers[0], 0, max(newest(syncer, "durable")["versions"]))
    stop()
    assert not run.syncers[0].find("warning", code="restored")
    Replay(read_tapes(run.folder), run.job).run()  # raises where a checksum differs
    kept = read_sealed(own / "round-000009")
    assert kept["learners"] == [0, 1] and 8 * 4 <= kept["state"]["step"] <= 10 * 4
    assert gossamer("rollback", str(run.folder), "--to", "9").code == 0
    run.start_coordinator()
    run.start_all()
    assert run.syncers[0].wait("back")["merge"] == kept["merge"]
    has_merged(run.syncers[0], 0, 10 * 4)
    assert not run.syncers[0].find("warning", code="restored")


@pytest.mark.scheduled
def test_a_running_run_goes_back_from_the_round_that_it_stops_at(
    cluster: Callable[..., Cluster], gossamer: Command
) -> None:
    run = cluster(method="diloco", hyperparameters={"inner_steps": 2}, rounds=10**4, **KEEPS)
    run.start_all({worker: [("training", 5)] for worker in (0, 1)})
    store = str(run.folder / "run.sqlite")
    for worker in run.workers.values():
        worker.wait("held")
    while 3 not in gossamer("rollback", store, "--json").json["rounds"]:
        assert not run.coordinator.ended
    assert gossamer("status", store).code == 0
    back = gossamer("rollback", store, "--to", "3", "--json").json
    for worker in run.workers.values():
        worker.go()
    run.coordinator.wait_until("end", lambda it: it.ended)
    assert back["from_round"] == max(complete(run.folder / "worker-000"))
    assert "to round 3" in gossamer("rollback", store).err
    assert (
        gossamer("rollback", store, "--to", "3", "--json").json["from_round"] == back["from_round"]
    )


@pytest.mark.extended
def test_a_stale_site_waits_for_one_command_and_the_newer_rounds_are_kept(
    cluster: Callable[..., Cluster], gossamer: Command
) -> None:
    given = KEEPS | {"coordinator_settings": {"min_workers": 1, "start_timeout": 0}}
    run = cluster(
        method="gasloc", hyperparameters={"inner_steps": 2}, rounds=10**5, step_time_s=0.05, **given
    )
    run.start_all()
    for worker in run.workers.values():
        worker.wait_until("two rounds", lambda it: len(it.find("boundary")) > 2)
    run.workers[1].kill()
    old = max(complete(run.folder / "worker-001"))
    run.workers[0].wait("boundary", round=old + 20)
    run.workers[0].kill()
    newest = max(complete(run.folder / "worker-000"))
    run.start(1)
    run.coordinator.wait_until("the note", lambda it: f"--to {old}`" in str(it.find("waiting")))
    assert not run.workers[1].find("boundary")
    assert "continues" in gossamer("rollback", str(run.folder), "--to", str(old)).err
    assert run.workers[1].wait("boundary")["round"] == old
    run.start(0).wait("boundary")
    (aside,) = run.folder.glob("worker-000/abandoned-*")
    assert newest in complete(aside)


def test_a_file_that_is_no_store_is_left_alone(tmp_path: Path, gossamer: Command) -> None:
    (file := tmp_path / "notes").touch()
    assert gossamer("rollback", str(file)).code == 2 and not file.read_bytes()


@pytest.mark.extended
def test_a_syncer_on_new_machines_continues_and_goes_back_from_its_url(
    cluster: Callable[..., Cluster], gossamer: Command
) -> None:
    options = {"inner_steps": 4, "quorum": 2}
    run = cluster(
        method="decoupled_diloco", hyperparameters=options, rounds=10**4, step_time_s=0.02, **KEEPS
    )
    there = run.folder / "there" / "syncer-000"

    def train(machine: str, *, until: int) -> int | None:
        """Train with an empty disk for the syncer, stop, and return the merge it began with."""
        (disk := run.folder / machine).mkdir()
        syncer = run.start_syncer(folder=f"file://{there.parent}", cwd=str(disk))
        run.start(0)
        run.start(1).wait("boundary", round=until)
        assert gossamer("stop", run.address).code == 0
        for process in (run.coordinator, syncer):
            process.wait_until("end", lambda it: it.ended)
        assert not any("copy to" in e["message"] for e in syncer.find("warning"))
        (own,) = disk.rglob("syncer-000")
        assert list(complete(there, "merge-")) == [max(complete(own, "merge-"))]
        return next((event["merge"] for event in syncer.find("back")), None)

    train("first", until=8)
    (last,) = complete(there, "merge-")
    run.start_coordinator()
    assert train("second", until=max(complete(there)) + 4) == last
    newest = read_sealed(max(complete(there).values()))
    shutil.rmtree(*there.glob("merge-*"))  # as after a kill
    run.start_coordinator()
    assert train("third", until=max(complete(there)) + 4) == newest["merge"]
    milestone = read_sealed(there / "round-000003")
    assert gossamer("rollback", str(run.folder), "--to", "3").code == 0
    run.start_coordinator()
    assert train("fourth", until=8) == milestone["merge"]
    (aside,) = there.glob("abandoned-*")
    assert 6 in complete(aside) and complete(aside, "merge-")


class Position:
    """A loader that counts its batches."""

    batch = 0

    def state_dict(self) -> dict[str, int]:
        return {"batch": self.batch}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.batch = state["batch"]


@pytest.mark.extended
@pytest.mark.parametrize(("options", "batch"), [((), 6), (("--skip-data",), 16)])
def test_a_program_on_a_new_machine_goes_back_from_its_url(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    gossamer: Command,
    *,
    options: Any,
    batch: int,
    caplog: Any,
) -> None:
    monkeypatch.chdir(tmp_path)
    method, there = gm.LocalSGD(inner_steps=2), tmp_path / "there"

    def train() -> list[tuple[float, int]]:
        """Return the weight, which counts steps, and the batch before each step."""
        model, data, seen = nn.Linear(1, 1, bias=False), Position(), []
        nn.init.zeros_(model.weight)
        given = {"model": model, "folder": f"file://{there}", "state": {"data": data}}
        with (
            coordinator(tmp_path, method, workers=1, rounds=8, milestone_every=3) as address,
            gm.join(address, method=method, **given) as run,
        ):
            while run.steps_completed < 16:
                seen.append((model.weight.item(), data.batch))
                data.batch += 1
                with torch.no_grad():
                    model.weight += 1
                run.step(1.0)
        shutil.rmtree(tmp_path / "runs")
        return seen

    train()
    outcome = gossamer("rollback", "run.sqlite", "--to", "3", *options)
    assert outcome.code == 0
    assert train()[0] == (6.0, batch)
    assert ("state=" in caplog.text) == bool(options)
    (aside,) = there.glob("worker-000/abandoned-*")
    assert read_sealed(aside / "round-000008") and (aside / "summary.json").is_file()
    assert {3, 6, 8} <= set(complete(there / "worker-000"))


@pytest.mark.extended
@pytest.mark.parametrize(("is_prepared", "shard"), [(True, True), (True, False), (False, False)])
def test_a_loader_skips_if_it_is_prepared_and_warns_otherwise(
    tmp_path: Path, gossamer: Command, notices: Any, *, is_prepared: bool, shard: bool
) -> None:
    method = gm.LocalSGD(inner_steps=2)

    def train() -> list[int]:
        loader, seen = torch.utils.data.DataLoader(range(100)), []
        with coordinator(tmp_path, method, workers=1, rounds=4) as address:
            run = gm.join(address, model=nn.Linear(1, 1), folder=tmp_path / "run")
            batches = iter(run.prepare(loader, shard=shard) if is_prepared else loader)
            for _ in run.steps(8):
                seen.append(int(next(batches)))
                run.step(1.0)
        return seen

    assert train() == [*range(8)]
    assert gossamer("rollback", tmp_path / "run.sqlite", "--to", "3", "--skip-data").code == 0
    assert train() == ([8, 9] if is_prepared else [0, 1])
    assert ("data_not_skipped" in notices.codes) != is_prepared
    assert "data_skipped" not in notices.codes


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_skipped_batches_are_counted_across_a_change_of_inner_steps(tmp_path: Path) -> None:
    for inner_steps, rounds in ((5, 3), (2, 6)):
        method, model = gm.LocalSGD(inner_steps=inner_steps), nn.Linear(1, 1)
        with (
            coordinator(tmp_path, method, workers=1, rounds=rounds, keep_checkpoints=6) as address,
            gm.join(address, method=method, model=model, folder=tmp_path / "run") as run,
        ):
            while run.step(1.0):
                pass
    for to, steps in ((1, 2 * 5 + 3 * 2), (2, 5 + 3 * 2), (5, 2)):
        request = RollbackRequest(to_round=to, skip_data=True)
        (back,) = roll_back(tmp_path / "run.sqlite", request, is_launched=False).rollbacks
        assert back.skipped_steps == steps


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_finished_launched_run_goes_back(tmp_path: Path, gossamer: Command) -> None:
    recipe, out = tmp_path / "recipe.toml", tmp_path / "run"
    recipe.write_text(
        '[task]\nname = "least_squares"\n[method]\nname = "diloco"\ninner_steps = 2\n'
        "[train]\nworkers = 1\nrounds = 8\n[cluster]\nkeep_checkpoints = 5\n"
    )
    first = gossamer("launch", str(recipe), "--out", str(out), "--json")
    assert "newest 5" in first.err
    for to in (4, 5):  # the second replaces the first
        assert gossamer("rollback", str(out), "--to", str(to)).code == 0
        assert select_models(out).rounds == to
    second = gossamer("launch", "--resume", str(out), "--json")
    assert "from round 8 to round 5" in second.err
    assert second.json["parameters_sha256"] == first.json["parameters_sha256"]
    (summary,) = out.glob("abandoned-*/summary.json")
    assert json.loads(summary.read_text())["rounds"] == 8
