"""`gossamer launch` and its folder: what a refused command leaves, and what it must not touch."""

import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from gossamer import cli
from gossamer.cli.processes import run_process
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.job import Job
from gossamer.cluster.net.certs import issue
from gossamer.core.files.checkpoint_folders import read_sealed, seal
from gossamer.errors import CheckpointError, TooLate
from gossamer.launch.processes.child import parse_event
from gossamer.methods import build_method
from gossamer.notices import Channel
from gossamer.recipe.loading import load_recipe
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.membership.protocol import Status
from gossamer.training.settings import Training
from harnesses.recipes import RECIPE
from harnesses.toy_tasks import TinyMLP


def launch(*arguments: str) -> int:
    return cli.run(["launch", *arguments])


def saved(root: Path, **document: object) -> None:
    """A checkpoint's document."""
    root.mkdir(parents=True)
    seal(root, document)


CHECKPOINT = {
    "schema_version": 1, "run_id": "abc", "generation": 0,
    "state": {"rounds_completed": 1}, "steps_completed": 2, "samples_completed": 32,
    "learning_rate": 0.1,
}  # fmt: skip


def test_going_on_with_a_run_that_still_goes_takes_nothing_from_it(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    running = RunFolder.create(folder / "run", load_recipe(folder / "r.toml"))
    saved(folder / "run/worker-000/round-000001", **CHECKPOINT)
    saved(folder / "run/worker-001/round-000001", **CHECKPOINT)
    kept = [folder / "run/coordinator.sqlite", folder / "run/worker-000/final.safetensors"]
    for file in kept:
        file.touch()
    assert launch("--resume", "run") == 2
    assert "another process is writing" in capsys.readouterr().err
    assert all(file.exists() for file in kept)
    running.close()


def test_a_refused_continuation_leaves_the_recipe_as_it_was(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    RunFolder.create(folder / "run", load_recipe(folder / "r.toml")).close()
    for worker in ("worker-000", "worker-001"):
        saved(folder / "run" / worker / "round-000001", **CHECKPOINT)
    before = (folder / "run/config.toml").read_text()
    assert launch("--resume", "run", "--set", "cluster.listen=0.0.0.0:0") == 2
    assert "nobody can connect to 0.0.0.0:0" in capsys.readouterr().err
    assert (folder / "run/config.toml").read_text() == before


def test_a_syncer_of_another_run_is_refused(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "r.toml").write_text(RECIPE.replace('"diloco"', '"async_diloco"'))
    RunFolder.create(folder / "run", load_recipe(folder / "r.toml")).close()
    for place in ("worker-000/round-000001", "worker-001/round-000001"):
        saved(folder / "run" / place, **CHECKPOINT)
    saved(folder / "run/syncer-000/merge-000000004", **{**CHECKPOINT, "run_id": "another"})
    assert launch("--resume", "run") == 2
    assert "syncer-000 belongs to another run" in capsys.readouterr().err


def test_a_run_whose_checkpoints_are_all_damaged_is_refused_and_they_are_named(
    folder: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    RunFolder.create(folder / "run", load_recipe(folder / "r.toml")).close()
    for worker in ("worker-000", "worker-001"):
        saved(folder / f"run/{worker}/round-000001", **CHECKPOINT)
        (folder / f"run/{worker}/round-000001/state.json").write_text("")
    assert launch("--resume", "run") == 2
    assert "has no checkpoint; start it again" in capsys.readouterr().err
    for worker in ("worker-000", "worker-001"):
        assert f"{worker}/round-000001/state.json is damaged" in caplog.text


def test_a_checkpoint_of_another_method_is_refused(tmp_path: Path) -> None:
    method = build_method("diloco", {"inner_steps": 2})
    job = Job(method, TinyMLP(num_hidden=4), Training(workers=1, rounds=1))
    _, (replica,) = job.build_engine().new_replicas(1)
    checkpoints = WorkerCheckpoints(tmp_path, run_id="abc")
    checkpoints.save(replica, method.init(replica))
    file = tmp_path / "round-000000/state.json"
    document = read_sealed(file.parent)
    document["state"]["sideways"] = 1
    file.unlink()
    seal(file.parent, document)
    with pytest.raises(CheckpointError, match=r"of another method.*sideways"):
        checkpoints.load(0, replica, method.init(replica))


def test_a_copy_beside_the_checkpoints_is_no_checkpoint(tmp_path: Path) -> None:
    for name in ("round-000002", "round-000002.bak", "round-old", "merge-000000003", "merge-copy"):
        saved(tmp_path / name, **CHECKPOINT)
    assert WorkerCheckpoints(tmp_path).numbers() == (2,)
    assert SyncerCheckpoints(tmp_path).numbers() == (3,)


@pytest.mark.extended
@pytest.mark.processes
def test_a_port_that_is_taken_is_one_plain_line_and_the_folder_is_free_again(folder: Path) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        address = f"127.0.0.1:{other.getsockname()[1]}"
        # A process of its own, as gRPC decides when it is imported what it says.
        change = f"cluster.coordinator={address}"
        process = subprocess.run(
            [sys.executable, "-m", "gossamer", "launch", "r.toml", "--out", "run", "--set", change],
            env={k: v for k, v in os.environ.items() if k != "GRPC_VERBOSITY"},
            check=False, capture_output=True, text=True, timeout=120,
        )  # fmt: skip
    assert process.returncode == 2 and process.stdout == ""
    words = f"error: cannot listen at {address}; is it an address of this machine, and free?\n"
    assert process.stderr == words
    assert not (folder / "run").exists()


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ("cluster.certificates=certs", "certs/worker-1.pem"),
        ("cluster.listen=127.0.0.1:7701", "2 processes on this machine cannot all listen at"),
        ("cluster.listen=0.0.0.0:0", "nobody can connect to 0.0.0.0:0"),
    ],
)
def test_what_would_refuse_a_worker_is_said_before_one_is_started(
    folder: Path, capsys: pytest.CaptureFixture[str], change: str, words: str
) -> None:
    issue(folder / "certs", 1)
    assert launch("r.toml", "--out", "run", "--set", change) == 2
    told = capsys.readouterr().err
    assert words in told and "is lost" not in told
    assert not (folder / "run").exists()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--index", "2", "--set", "method.name=local_sgd"), "--index 2: the recipe has 2 workers"),
        (("--index", "-1"), "--index -1: the recipe has 2 workers, from 0 on"),
        (("--out", "r.toml"), "r.toml' is a file; give a folder"),
        (("--out", "r.toml/below/{run}"), "r.toml' is a file; give a folder"),
    ],
)
def test_a_worker_that_could_not_do_its_part_does_not_join(
    folder: Path, capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...], words: str
) -> None:
    """Its coordinator is not even asked: there is none."""
    common = ["worker", "r.toml", "--join", "127.0.0.1:9", "--set", "measure.every=0"]
    assert cli.run([*common, *arguments]) == 2
    told = capsys.readouterr().err
    assert words in told and "joining" not in told


class LateProcess:
    """A process that has come too late."""

    role, stopped = "worker", False
    notices = Channel()

    async def run(self) -> dict[str, Any]:
        raise TooLate("the run has ended")

    def end_within(self, *_: object) -> None:
        pytest.fail("no signal was sent")


def test_who_comes_too_late_fails_alone_and_no_launched_run(
    capfd: pytest.CaptureFixture[str],
) -> None:
    process: Any = LateProcess()
    with pytest.raises(TooLate):
        run_process(process, "127.0.0.1:1", tied=False, json=False)
    capfd.readouterr()
    run_process(process, "127.0.0.1:1", tied=True, json=False)
    told = parse_event(capfd.readouterr().out.encode())
    assert told == (
        "warning",
        {"message": "the run has ended", "code": "too_late", "severity": "warning"},
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("listens", "joined"),
    [("127.0.0.1:7700", "127.0.0.1:7700"), ("0.0.0.0:7700", f"{socket.gethostname()}:7700")],
)
def test_a_coordinator_prints_what_a_worker_is_started_with(
    listens: str,
    joined: str,
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def serve(settings: Any, *, on_start: Callable[[str], None], **options: Any) -> Any:
        assert settings.listen == "127.0.0.1:7700"  # not a free port: it is found after a restart
        on_start(listens)
        options["listener"]("waiting", {"message": "waiting for worker 0"})
        return Status.model_construct(phase="ended", num_rounds=3, failure=None)

    monkeypatch.setattr("gossamer.cluster.coordinator.server.serve", serve)
    settings = ["--set", "train.workers=1", "--set", "measure.every=0"]
    assert cli.run(["coordinator", "r.toml", *settings]) == 0
    more = "" if listens == joined else " --listen ITS-ADDRESS:7701"
    command = f"gossamer worker r.toml --join {joined} {' '.join(settings)}{more}\n"
    told = capsys.readouterr().err
    assert f"a worker joins with: {command}" in told
    assert re.search(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d waiting for worker 0$", told, re.M)
