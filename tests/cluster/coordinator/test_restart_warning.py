"""A run that starts from round 0 beside checkpoints of the same recipe says so."""

import math
from pathlib import Path

import gossamer as gm
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.record.folder_settings import restart_warning
from gossamer.comm.context import MethodState
from harnesses.joining import coordinator, own_worker
from harnesses.notices import noticed


def train(folder: Path, *, rounds: int, inner_steps: int = 1) -> None:
    """Run one program with a coordinator that has lost its store."""
    (folder / "run.sqlite").unlink(missing_ok=True)
    method = gm.DiLoCo(inner_steps=inner_steps)
    with coordinator(folder, method, workers=1, rounds=rounds, linger_s=0.0) as address:
        own_worker(address, method, lambda: math.inf, worker=0, folder=folder / "run-{run}")


def test_a_program_is_told_of_checkpoints_of_its_recipe_and_of_no_others(tmp_path: Path) -> None:
    train(tmp_path, rounds=2)
    (earlier,) = tmp_path.glob("run-*")
    train(tmp_path, rounds=2, inner_steps=2)  # a warning is an error here
    with noticed("starts_anew", match="starts from round 0") as told:
        train(tmp_path, rounds=3)
    assert f"{earlier} has checkpoints of the same recipe, up to round 2" in told.problems[0]
    assert f'folder="{earlier}"' in told.problems[0]


def test_other_values_of_auto_do_not_hide_earlier_checkpoints(tmp_path: Path) -> None:
    train(tmp_path, rounds=2)
    chosen, auto = (
        gm.DiLoCo(inner_steps=1, outer_momentum=0),
        gm.DiLoCo(inner_steps=1, outer="auto"),
    )
    with (
        coordinator(tmp_path / "new", chosen, workers=1, rounds=1, linger_s=0.0) as address,
        noticed("starts_anew", match="up to round 2"),
    ):
        own_worker(address, auto, lambda: math.inf, worker=0, folder=tmp_path / "run-{run}")


def test_merges_of_a_syncer_count_and_those_of_the_run_itself_do_not(tmp_path: Path) -> None:
    checkpoints = SyncerCheckpoints(tmp_path / "cluster-old/syncer-000", "old")
    home = tmp_path / "cluster-{run}"
    checkpoints.save(MethodState())  # its start values
    assert restart_warning(home, "new", {}, option="--out {}") is None
    checkpoints.save(MethodState())
    checkpoints.release()
    assert restart_warning(home, "old", {}, option="--out {}") is None
    warning = restart_warning(home, "new", {}, option="--out {}")
    assert warning is not None and f"--out {tmp_path / 'cluster-old'} " in warning
