"""The number of Decoupled DiLoCo's fragments: by the model's size, and as a stored run began."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from gossamer import cli
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.comm.mixing.fragments import Schedule
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo

STORED = Path(__file__).parents[1] / "releases/stored/6e1ad2e7/launch-decoupled-int8"


@pytest.mark.parametrize("steps", [2, 100])
def test_the_count_follows_the_size_and_not_the_steps(steps: int) -> None:
    def counts(**settings: Any) -> list[int]:
        method = DecoupledDiLoCo(inner_steps=steps, **settings)
        return [method.num_fragments(size) for size in (1e3, 1e6, 1e8, 8e9, 7e10)]

    assert counts() == [1, 2, 12, 24, 131]
    assert counts(syncers=5) == [5, 5, 15, 25, 135]
    for paper in {"due_steps": 1}, {"grace": 0.5}, {"waits": True}, {"quorum": 2}:
        assert counts(**paper) == 5 * [min(24, steps)]


@pytest.mark.parametrize(("count", "period"), [(24, 5), (3, 1), (7, 7), (2, 9)])
def test_any_number_of_fragments_is_spread_over_a_cycle(count: int, period: int) -> None:
    due = [Schedule(count, period).all_due(step) for step in range(3, 3 + period)]
    assert sorted(p for together in due for p in together) == list(range(count))
    assert max(map(len, due)) - min(map(len, due)) <= 1


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_stored_run_goes_on_with_fewer_steps_than_fragments(tmp_path: Path) -> None:
    run = shutil.copytree(STORED, tmp_path / "run")
    syncer, worker = SyncerCheckpoints(run / "syncer-000"), WorkerCheckpoints(run / "worker-000")
    merges, rounds = syncer.numbers()[-1], worker.numbers()[-1]
    changes = ["--rounds", str(rounds + 8), "--set", "method.inner_steps=1"]
    changes += ["--set", "method.outer_momentum=0"]
    assert cli.run(["launch", "--resume", str(run), *changes]) == 0
    assert worker.about(rounds + 8)["steps_completed"] == 4 * rounds + 8
    assert syncer.numbers()[-1] > merges
