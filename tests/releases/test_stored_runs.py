"""Runs that each release has stored go on, to where that release's own ones end, or near it."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from released_loop import train
from safetensors.torch import load_file
from store_release import steps_in

from gossamer import cli
from gossamer.cluster.checkpoints.abandoned import newest_record
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.net.validity import read_editions
from gossamer.cluster.program_fingerprint import changes_since, of_command, recorded_program
from gossamer.deployment import coordinator_of, job_of
from gossamer.lab.replay.tapes import read_tapes
from gossamer.launch.ssh import keys
from gossamer.recipe.loading import load_recipe
from gossamer.report.reading.history import stored_history
from gossamer.tasks.causal_lm import CausalLMSettings
from gossamer.training.settings import Training
from harnesses.notices import Notices
from harnesses.ports import reserve_address

STORED = Path(__file__).parent / "stored"
RELEASES = sorted(path.name for path in STORED.iterdir() if path.is_dir())
each_release = pytest.mark.parametrize("release", RELEASES)
SINCE_0_6 = ("c930f9e8", "6e5ac9aa", "b6c101ea", "1e1035d4", "a3add8f8", "d4bc2208")
since_0_5 = pytest.mark.parametrize("release", ["b150a6f6", *SINCE_0_6])


def copy(release: str, name: str, folder: Path) -> Path:
    return shutil.copytree(STORED / release / name, folder / name)


def expected(release: str, name: str) -> torch.Tensor:
    return torch.tensor(json.loads((STORED / release / "expected.json").read_text())[name])


def stored(pattern: str) -> list[tuple[str, str]]:
    """Return the release and the name of each stored run that matches."""
    return sorted((run.parent.name, run.name) for run in STORED.glob(f"{pattern}/"))


def has_other_rules(release: str, name: str) -> bool:
    """Return whether today's rules differ from those with which a run has begun."""
    has_rounded_weights = release == "6e1ad2e7" and re.search("(gossip|gasloc)-int8", name)
    has_other_method = re.search("decoupled|default|by-time|gasloc-b", name)
    return release != "d4bc2208" and bool(has_rounded_weights or has_other_method)


def assert_ends_as_expected(run: Path, release: str, name: str) -> None:
    parameters, then = load_file(run / "workers.safetensors")["parameters"], expected(release, name)
    if has_other_rules(release, name):
        before = load_file(STORED / release / name / "workers.safetensors")["parameters"]
        assert parameters.dist(then) < 0.7 * before.dist(then)
    else:
        torch.testing.assert_close(parameters, then)


SIMULATIONS = set(stored("*/train-*"))
PAUSED = ("dc24eb6f", "train-decoupled")  # its later checkpoints changed the run; today's do not


@pytest.mark.standard
@pytest.mark.parametrize(("release", "name"), sorted(SIMULATIONS - {PAUSED}))
def test_a_simulation_goes_on(release: str, name: str, tmp_path: Path, notices: Notices) -> None:
    run = copy(release, name, tmp_path)
    assert cli.run(["train", "--resume", str(run), "--set", "train.rounds=5"]) == 0
    assert_ends_as_expected(run, release, name)
    assert notices.codes.count("todays_rules") == 1
    events = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    assert [event["round"] for event in events if event["kind"] == "round"] == [1, 2, 3, 4, 5]


def test_a_simulation_with_syncers_goes_on_from_the_pause_of_its_checkpoint(tmp_path: Path) -> None:
    run = copy(*PAUSED, tmp_path)
    (run / "summary.json").unlink()
    ended = (run / "workers.safetensors").rename(tmp_path / "ended.safetensors")
    assert cli.run(["train", "--resume", str(run)]) == 0
    torch.testing.assert_close(load_file(run / "workers.safetensors"), load_file(ended))


@pytest.mark.standard
@each_release
def test_all_runs_are_reported(release: str, tmp_path: Path) -> None:
    runs = [str(copy(release, run.name, tmp_path)) for run in (STORED / release).glob("*-*/")]
    assert cli.run(["report", *runs]) == 0


@pytest.mark.standard("d4bc2208")
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(("release", "name"), stored("*/launch-gossip*"))
def test_a_launched_run_goes_on(release: str, name: str, tmp_path: Path) -> None:
    run = copy(release, name, tmp_path)
    assert cli.run(["launch", "--resume", str(run), "--rounds", "5"]) == 0
    assert_ends_as_expected(run, release, name)


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_launched_run_with_codecs_in_both_directions_goes_on(tmp_path: Path) -> None:
    run = copy("6e1ad2e7", "launch-decoupled-int8", tmp_path)
    merges = SyncerCheckpoints(run / "syncer-000").numbers()[-1]
    assert cli.run(["launch", "--resume", str(run), "--rounds", "5"]) == 0
    assert SyncerCheckpoints(run / "syncer-000").numbers()[-1] > merges
    assert WorkerCheckpoints(run / "worker-000").about(5)["steps_completed"] == 20


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_launched_run_goes_on_from_its_rollback(tmp_path: Path) -> None:
    run = copy("6e1ad2e7", "rollback", tmp_path)
    assert cli.run(["launch", "--resume", str(run), "--rounds", "5"]) == 0
    assert WorkerCheckpoints(run / "worker-000").about(3)["generation"] > 0
    parameters = load_file(run / "workers.safetensors")["parameters"]
    torch.testing.assert_close(parameters, expected("6e1ad2e7", "launch-gossip"))


@pytest.mark.extended
@pytest.mark.quick
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("has_store", [True, False])
def test_site_files_start_a_run_from_its_rollback_with_its_loader(
    tmp_path: Path, has_store: bool
) -> None:
    sites, run = (copy("6e1ad2e7", name, tmp_path) for name in ("sites", "started"))
    run_id = WorkerCheckpoints(run / "worker-000").offer().run_id
    (rollback,), _ = newest_record([run / "coordinator.sqlite.rollbacks.json"], run_id)
    assert (rollback.from_round, rollback.to_round) == (3, 2)
    if not has_store:
        (run / "coordinator.sqlite").unlink()
    address = reserve_address()
    start = ["gossamer", "start", "--out", run, "--coordinator", address]
    program = ["--", "python", STORED.parent / "released_site.py"]
    with subprocess.Popen([*start, sites / "coordinator.json", "--listen", address]) as coordinator:
        try:
            site = [*start, sites / "site-0.json", "--listen", "127.0.0.1:0", *program]
            printed = subprocess.check_output(site, text=True, stderr=subprocess.STDOUT)
        finally:
            coordinator.terminate()
    assert "from batch 4" in printed
    weights = load_file(run / "worker-000/model/model.safetensors")["weight"]
    torch.testing.assert_close(weights, expected("6e1ad2e7", "join"))


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_launched_run_changes_what_it_is_told(tmp_path: Path) -> None:
    run = copy("4d306f81", "launch-gasloc-by-time", tmp_path)
    was = load_recipe(run / "config.toml")
    changes = ["--set", "method.inner_steps=7", "--set", "train.learning_rate=0.0001"]
    assert cli.run(["launch", "--resume", str(run), "--rounds", "5", *changes]) == 0
    saved = WorkerCheckpoints(run / "worker-000").about(5)
    assert saved["steps_completed"] == 3 * was.method.inner_steps + 2 * 7
    assert saved["learning_rate"] <= 0.0001
    events = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    (event,) = (event for event in events if event["kind"] == "settings_changed")
    assert event["round"] == 3
    assert set(event["changes"]) == {"method.inner_steps", "train.learning_rate", "train.rounds"}
    assert {part.process["version"] for part in read_tapes(run)} == {1, 2}


@each_release
def test_learners_and_syncers_get_all_that_they_saved(release: str, tmp_path: Path) -> None:
    run = copy(release, "launch-decoupled", tmp_path)
    job = job_of(load_recipe(run / "config.toml"))
    _, (replica,) = job.build_engine().new_replicas(1)
    start = replica.parameters.clone()
    merged = SyncerCheckpoints(run / "syncer-000").load(job.method.init_syncer(replica, 2))
    assert merged.step > 0 and not torch.equal(merged.point, start)
    state = WorkerCheckpoints(run / "worker-000").load(3, replica, job.method.init(replica))
    saved = load_file(run / "worker-000/round-000003/worker.safetensors")
    assert (state.rounds_completed, replica.steps_completed) == (3, 12)
    assert torch.equal(replica.parameters, saved["parameters"])
    assert torch.equal(state.anchor, saved["state.anchor"])


@each_release
def test_a_coordinator_goes_on_with_its_store(release: str, tmp_path: Path) -> None:
    run = copy(release, "launch-gossip", tmp_path)
    recipe, store = load_recipe(run / "config.toml"), run / "coordinator.sqlite"
    coordinator = Coordinator(coordinator_of(recipe, job_of(recipe).configuration, store=store))
    asyncio.run(coordinator.close())
    assert coordinator.membership.run_id == WorkerCheckpoints(run / "worker-000").offer().run_id
    assert [seat.phase for seat in coordinator.membership.seats] == ["finished"] * 2


@pytest.mark.standard("d4bc2208")
@pytest.mark.usefixtures("warm_python")
@each_release
def test_a_loop_of_one_s_own_goes_on(release: str, tmp_path: Path) -> None:
    run = copy(release, "join", tmp_path)
    address = reserve_address()
    settings = f"--method diloco:inner_steps=2 --workers 1 --rounds 5 --listen {address}".split()
    store = ["--store", str(run / "coordinator.sqlite")]
    coordinator = subprocess.Popen(
        [sys.executable, "-m", "gossamer", "coordinator", *settings, *store]
    )
    try:
        first_step, weights = train(address, str(run))
    finally:
        coordinator.kill()
        coordinator.wait()
    assert first_step == 6
    torch.testing.assert_close(weights, expected(release, "join"))


def test_a_checkpoint_without_checksums_that_is_cut_short_is_left_out(
    notices: Notices, tmp_path: Path
) -> None:
    root = copy("dc24eb6f", "launch-gossip", tmp_path) / "worker-000"
    file = root / "round-000003/worker.safetensors"
    file.write_bytes(file.read_bytes()[:-1])
    assert WorkerCheckpoints(root).numbers() == (1, 2)
    assert len(notices.problems) == 1 and f"{file} is damaged" in notices.problems[0]


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("has_store", [True, False])
def test_a_learner_and_syncers_with_shares_go_on(tmp_path: Path, has_store: bool) -> None:
    run = copy("4d306f81", "learner", tmp_path)
    if not has_store:
        (run / "coordinator.sqlite").unlink()
    average = load_file(run / "worker-000/model/model.safetensors")["average.bias"].item()
    address = reserve_address()
    method = "decoupled_diloco:inner_steps=4,syncers=2,due_steps=2"
    settings = f"--method {method} --workers 1 --rounds 5".split()
    servers = [["coordinator", "--listen", address, "--store", str(run / "coordinator.sqlite")]]
    servers += (["syncer", "--join", address, "--index", i, "--out", str(run)] for i in "01")
    with ExitStack() as stack:
        for words in servers:
            server = subprocess.Popen([sys.executable, "-m", "gossamer", *words, *settings])
            stack.callback(stack.enter_context(server).kill)
        printed = subprocess.check_output(
            [sys.executable, str(STORED.parent / "released_learner.py")],
            env=os.environ | {"GOSSAMER_COORDINATOR": address, "GOSSAMER_FOLDER": str(run)},
            text=True,
            stderr=subprocess.STDOUT,
        )
    assert f"from step 12 with the average {average!r}" in printed
    assert "optimizer." not in printed and "method." not in printed  # as changed
    assert WorkerCheckpoints(run / "worker-000").numbers()[-1] == 5


@pytest.mark.standard("d4bc2208")
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("kept", ["stopped", "bucket"])
@since_0_5
@pytest.mark.matrix
def test_the_default_method_goes_on_with_a_prepared_loader(
    release: str, kept: str, tmp_path: Path
) -> None:
    """From the machines' folders, and on empty machines from the bucket."""
    for name in ("sites", kept):
        copy(release, name, tmp_path)
    start = ["gossamer", "start", "--out", "stopped", "--coordinator", reserve_address()]
    # Its steps are shorter than those of the stored run, which makes it a changed program.
    program = ["--resume", "--", "python", str(STORED.parent / "released_prepared.py"), "0.02"]
    with ExitStack() as stack:
        processes = []
        for name, words in ("site-0", program), ("site-1", program), ("coordinator", []):
            log = stack.enter_context((tmp_path / f"{name}.log").open("w"))
            command = [*start, f"sites/{name}.json", *words]
            processes.append(subprocess.Popen(command, cwd=tmp_path, stdout=log))
            stack.callback(stack.enter_context(processes[-1]).kill)
        assert [process.wait(300) for process in processes] == [0, 0, 0]
    before = json.loads((STORED / release / "steps.json").read_text())
    after = [steps_in((tmp_path / f"site-{index}.log").read_text()) for index in range(2)]
    for (*_, (last, _, last_loss)), ((first, _, loss), *_) in zip(before, after, strict=True):
        assert first == last + 1 and loss == pytest.approx(last_loss, rel=0.1)
    old, new = (
        {i for site in own for _, batch, _ in site for i in batch} for own in (before, after)
    )
    assert new == set(range(720)) - old
    assert min(site[-1][2] for site in after) < last_loss / 2
    syncers = (folder / "stopped/syncer-000" for folder in (STORED / release, tmp_path))
    merges, now = (max(folder.glob("merge-*")).name for folder in syncers)
    assert now > merges


@pytest.mark.standard("d4bc2208")
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(("workers", "inner_steps"), [(2, 4), (1, 2), (3, 50)])
@since_0_5
@pytest.mark.matrix
def test_a_launched_run_of_the_default_method_goes_on(
    release: str, workers: int, inner_steps: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = copy(release, "launch-default", tmp_path)
    monkeypatch.chdir(STORED.parent)  # where the workers find the task
    merges = SyncerCheckpoints(run / "syncer-000").numbers()[-1]
    done = WorkerCheckpoints(run / "worker-000").numbers()[-1]
    changes = ["--workers", str(workers), "--set", f"method.inner_steps={inner_steps}"]
    assert cli.run(["launch", "--resume", str(run), "--rounds", "5", *changes]) == 0
    assert SyncerCheckpoints(run / "syncer-000").numbers()[-1] > merges
    for worker in range(workers):
        last = WorkerCheckpoints(run / f"worker-00{worker}").about(5)
        assert last["steps_completed"] == 4 * done + inner_steps * (5 - done)


@pytest.mark.standard("d4bc2208")
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("release", [release for release, _ in stored("*/hosts")])
@pytest.mark.skipif(not all(map(shutil.which, ("ssh", "rsync"))), reason="needs ssh and rsync")
def test_a_run_on_hosts_goes_on(release: str, tmp_path: Path) -> None:
    run, home = (copy(release, name, tmp_path) for name in ("hosts", "home"))
    if release == "1e1035d4":  # this one also loses its keys, as the resume has another home
        keys.move_out(run)
    code = tmp_path / "code"
    code.mkdir()
    program = (STORED.parent / "released_prepared.py").read_text()
    (code / "released_prepared.py").write_text(program.replace("float(sys.argv[1])", "0.02"))
    launch = [sys.executable, "-m", "gossamer", "launch", "--resume", run]
    own = {"HOME": str(home), "XDG_STATE_HOME": str(home / ".local/state")}
    subprocess.run(launch, cwd=code, env=os.environ | own, check=True, timeout=600)
    assert not [p for p in run.rglob("*") if p.is_file() and b"PRIVATE KEY" in p.read_bytes()]
    before = json.loads((STORED / release / "host_steps.json").read_text())
    after = [steps_in(log.read_text()) for log in sorted(home.rglob("site-*/console.log"))]
    assert [steps[0][0] for steps in after] == [steps[-1][0] + 1 for steps in before]
    old, new = (
        {i for site in own for _, batch, _ in site for i in batch} for own in (before, after)
    )
    assert new == set(range(720)) - old
    assert load_file(run / "model/model.safetensors").keys() == {"weight", "bias"}


@pytest.mark.parametrize("key", [b"", b"a site's key"])
def test_a_program_is_compared_with_its_record(key: bytes) -> None:
    recorded = recorded_program(STORED / "6e5ac9aa/stopped/site-0/worker-0.outcome")
    assert recorded is not None and "released_prepared.py" in recorded.files

    def changes(argument: str) -> str:
        program = of_command(["python", "released_prepared.py", argument], STORED.parent, key)
        return changes_since({0: recorded}, 0, program)

    assert changes("0.4") == ""
    assert changes("0.5") == "its arguments"


@pytest.mark.parametrize(
    "checkpoints",
    ["stopped/worker-000/round-*", "stopped/syncer-000/merge-*", "train-default/checkpoints/*"],
)
@pytest.mark.parametrize(
    ("release", "version"),
    [("6e5ac9aa", 8), ("b6c101ea", 9), ("1e1035d4", 10), ("a3add8f8", 11), ("d4bc2208", 12)],
)
def test_a_releases_version_of_each_checkpoint_is_among_the_stored(
    checkpoints: str, release: str, version: int
) -> None:
    files = (STORED / release).glob(f"{checkpoints}/state.json")
    assert {json.loads(file.read_text())["schema_version"] for file in files} == {version}


@pytest.mark.parametrize(
    ("name", "files"),
    [("stopped", "worker-*/round-000001/worker.safetensors"), ("train-default", "best.*")],
)
def test_the_best_round_is_exported(name: str, files: str, tmp_path: Path) -> None:
    run, out = copy("b150a6f6", name, tmp_path), tmp_path / "out"
    assert cli.run(["export", str(run), "--best", "--out", str(out)]) == 0
    model = load_file(out / "model.safetensors")
    best = torch.stack([load_file(file)["parameters"] for file in run.glob(files)]).mean(0)
    torch.testing.assert_close(torch.cat([model["weight"].flatten(), model["bias"]]), best)


def test_a_store_has_the_history_of_its_run(tmp_path: Path) -> None:
    history = stored_history(copy("6e1ad2e7", "join", tmp_path) / "coordinator.sqlite")
    assert history is not None
    assert [event["round"] for event in history.of("round")] == [1, 2, 3]


def test_a_revocation_list_is_read() -> None:
    listed = json.loads((STORED / "4d306f81/revoked.json").read_text())
    assert read_editions(STORED / "4d306f81", listed["authority"]).keys() == {"worker-1"}


WRITERS = {
    "b94ab781": "0.2.0",
    "4d306f81": "0.3.0",
    "6e1ad2e7": "0.4.0",
    "b150a6f6": "0.5.0",
    "c930f9e8": "0.6.0",
    "6e5ac9aa": "0.7.0",
    "b6c101ea": "0.8.0",
    "1e1035d4": "0.9.0",
    "a3add8f8": "0.10.0",
    "d4bc2208": "0.11.0",
}


@pytest.mark.standard
@pytest.mark.parametrize(("release", "name"), [r for c in WRITERS for r in stored(f"{c}/launch-*")])
def test_a_tape_lists_its_events_and_names_its_release(
    release: str, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.run(["replay", str(STORED / release / name)]) == 0
    printed = capsys.readouterr()
    assert all(f"worker {worker} " in printed.out for worker in range(2))
    assert f"replay it with gossamer {WRITERS[release]}" in " ".join(printed.err.split())


@pytest.mark.standard
@pytest.mark.parametrize("release", [release for release, _ in stored("*/partial")])
def test_partial_merges_are_resumed(
    release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The losses compare only if the merges fall on the same steps, so they get their former costs.
    monkeypatch.setattr("gossamer.decoupled.costs._RESIDENT_VALUES_MAX", 0)
    monkeypatch.setattr("gossamer.decoupled.costs.SiteWork.costs", lambda _, on_cpu: on_cpu)
    run = copy(release, "partial/train-partial", tmp_path)
    ended = json.loads((run / "summary.json").read_text())
    (run / "summary.json").unlink()
    (run / "workers.safetensors").unlink()
    assert cli.run(["train", "--resume", str(run)]) == 0
    summary = json.loads((run / "summary.json").read_text())
    assert summary["samples"] == ended["samples"]
    assert summary["eval_loss"] < 1.05 * ended["eval_loss"]


@pytest.mark.parametrize("release", [release for release, _ in stored("*/cache")])
def test_cached_tokens_are_used(
    release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = copy(release, "cache", tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
    (file,) = cache.rglob("tokens.bin")
    before = file.stat().st_mtime_ns
    (text,) = (STORED / release).glob("text.*")
    settings = CausalLMSettings(data=str(text))
    assert settings.build(Training(sequence_length=8)).tokens == file.parent
    assert file.stat().st_mtime_ns == before
