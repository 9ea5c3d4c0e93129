"""What a later release has written is refused in one line, and stays as it is."""

import asyncio
import json
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

import gossamer as gm
from gossamer import cli
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.job import Job
from gossamer.cluster.record.journal import Journal
from gossamer.cluster.record.tape import Tape
from gossamer.errors import UnknownVersion
from harnesses.notices import Notices
from harnesses.toy_tasks import TinyMLP

RECIPE = """
[task]
name = "least_squares"
[train]
workers = 2
rounds = 2
learning_rate = 0.05
batch_size = 256
schedule = "constant"
[method]
name = "diloco"
inner_steps = 2
[run]
checkpoint_every = 1
"""


def content(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.rglob("*.*") if path.is_file()}


def make_later(path: Path) -> None:
    """Give a JSON file, or the last line of one, another version. Its checksum is then wrong."""
    lines = path.read_text().splitlines() if path.suffix == ".jsonl" else [path.read_text()]
    lines[-1] = json.dumps(json.loads(lines[-1]) | {"schema_version": 99})
    path.write_text("\n".join(lines) + "\n")


@pytest.mark.parametrize("later", [0, 1])
def test_no_use_of_a_process_s_checkpoints_passes_over_one(tmp_path: Path, later: int) -> None:
    job = Job(gm.DiLoCo(inner_steps=2), TinyMLP(num_hidden=4), gm.Training(workers=1))
    _, (replica,) = job.build_engine().new_replicas(1)
    state = job.method.init(replica)
    for state.rounds_completed in (0, 1):
        WorkerCheckpoints(tmp_path).save(replica, state)
        SyncerCheckpoints(tmp_path).save(state)
    make_later(tmp_path / f"round-00000{later}/state.json")
    make_later(tmp_path / f"merge-00000000{later}/state.json")
    before = content(tmp_path)
    worker, syncer = WorkerCheckpoints(tmp_path), SyncerCheckpoints(tmp_path)
    uses: list[Callable[[], object]] = [
        worker.offer,
        worker.sweep,
        lambda: worker.save(replica, state),
        lambda: worker.load(0, replica, state),
        lambda: worker.set_aside(after=-1),
        syncer.offer,
        syncer.forget,
        lambda: syncer.save(state),
    ]
    for use in uses:
        with pytest.raises(UnknownVersion, match="has schema 99"):
            use()
    assert content(tmp_path) == before


@pytest.mark.parametrize(
    "name", ["checkpoints/round-000002/state.json", "summary.json", "metrics.jsonl"]
)
def test_a_run_folder_is_not_resumed(
    tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    run = tmp_path / "run"
    (tmp_path / "r.toml").write_text(RECIPE)
    assert cli.run(["train", str(tmp_path / "r.toml"), "--out", str(run)]) == 0
    make_later(run / name)
    before = content(run)
    assert cli.run(["train", "--resume", str(run), "--set", "train.rounds=4"]) == 2
    assert "has schema 99" in " ".join(capsys.readouterr().err.split())
    assert content(run) == before


@pytest.mark.parametrize(
    "name", ["coordinator.sqlite", "worker-001/round-000003/state.json", "worker-000/summary.json"]
)
def test_a_launched_run_is_not_resumed(
    tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    run = shutil.copytree(Path(__file__).parent / "stored/dc24eb6f/launch-gossip", tmp_path / "run")
    if name.endswith(".sqlite"):
        with closing(sqlite3.connect(run / name)) as store:
            store.execute("PRAGMA user_version = 99")
    else:
        make_later(run / name)
    before = content(run)
    assert cli.run(["launch", "--resume", str(run), "--rounds", "5"]) == 2
    assert "has schema 99" in " ".join(capsys.readouterr().err.split())
    assert content(run) == before


def test_a_worker_adds_nothing_to_its_tape_or_metrics(notices: Notices, tmp_path: Path) -> None:
    (tmp_path / "tape.jsonl").write_text('{"process": {"version": 99}}\nno newline')
    (tmp_path / "metrics.jsonl").write_text('{"schema_version": 99}\nno newline')
    before = content(tmp_path)

    async def take_part() -> None:
        with Tape(tmp_path / "tape.jsonl", {}).part({}):
            Journal(tmp_path, {"worker": 0}).on_event("joined", {"round": 0})

    asyncio.run(take_part())
    assert ["has schema 99" in line for line in notices.problems] == [True, True]
    assert content(tmp_path) == before
