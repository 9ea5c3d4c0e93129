"""A launched run's model and summary, when files are in the way, missing or incomplete."""

import json
import shutil
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import save_file

from gossamer.errors import RunFailed
from gossamer.launch.results import Export, export_newest, write_results
from gossamer.launch.summary import summary_of
from gossamer.report.exporting import export_run
from gossamer.report.reading.history import stored_history
from gossamer.runtime.membership.protocol import Status
from harnesses.notices import Notices
from harnesses.ssh_hosts import put

FINISHED = Path(__file__).parents[1] / "releases/stored/1e1035d4/join"  # one site, three rounds


def exporting(weights: str) -> Export:
    return lambda out: put(out, {"weights": weights})


def test_a_later_end_replaces_the_model_unless_it_is_the_users(
    tmp_path: Path, notices: Notices
) -> None:
    for weights in ("first", "second"):
        results = write_results(tmp_path, {"rounds": 1}, exporting(weights))
        assert (results.model / "weights").read_text() == weights
    put(tmp_path, {"model/notes": "mine"})
    assert write_results(tmp_path, {"rounds": 2}, exporting("third")).model is None
    assert (tmp_path / "model/notes").read_text() == "mine"
    assert notices.texts("model_not_written")


def test_a_full_disk_keeps_the_earlier_model_and_says_so(tmp_path: Path, notices: Notices) -> None:
    write_results(tmp_path, {}, exporting("first"))
    full = Mock(side_effect=OSError("No space left"))
    with pytest.raises(OSError, match="No space"):
        write_results(tmp_path, {"rounds": 2}, full, needs_model=True)
    assert not (tmp_path / "summary.json").exists()
    assert write_results(tmp_path, {"rounds": 2}, full).model is None
    assert (tmp_path / "model/weights").read_text() == "first"
    assert notices.texts("model_outdated")


def test_an_ended_run_keeps_no_room_for_a_killed_worker(tmp_path: Path) -> None:
    put(tmp_path, {"worker-001/.reserved": "room"})
    write_results(tmp_path, {}, exporting("so far"))
    assert (tmp_path / "worker-001/.reserved").exists()
    write_results(tmp_path, {"rounds": 1}, exporting("final"))
    assert not (tmp_path / "worker-001/.reserved").exists()


def test_a_checkpoint_is_the_model_of_a_stopped_run_only(tmp_path: Path) -> None:
    checkpoint = "worker-000/round-000002"
    shutil.copytree(FINISHED / checkpoint, tmp_path / checkpoint)
    export = partial(export_newest, tmp_path)
    with pytest.raises(RunFailed, match="only checkpoints"):
        write_results(tmp_path, {"rounds": 3}, export, needs_model=True)
    assert not (tmp_path / "model").exists()
    assert not (tmp_path / "summary.json").exists()
    write_results(tmp_path, {}, partial(export, is_final=False), needs_model=True)
    assert (tmp_path / "model/model.safetensors").exists()


@pytest.mark.parametrize("has_restarted", [False, True])
def test_delivered_totals_count_only_if_they_cover_the_run(
    tmp_path: Path, has_restarted: bool
) -> None:
    store = Path(shutil.copy(FINISHED / "coordinator.sqlite", tmp_path))
    status = Status.model_validate_json(json.dumps(stored_history(store).stored))
    trained = json.loads((FINISHED / "worker-000/summary.json").read_text())["samples"]
    last_process = {"samples": trained // 3 if has_restarted else trained, "train_time_s": 7.0}
    put(tmp_path, {"delivered/worker-000/summary.json": json.dumps(last_process)})
    summary = summary_of(tmp_path, status)
    assert summary["samples"] == trained
    assert summary["train_time_s"] == (None if has_restarted else 7.0)


@pytest.mark.parametrize("has_links", [True, False])
def test_the_runs_model_shares_its_weights_with_the_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool
) -> None:
    """An export is a copy, as the user may write over it."""
    worker = tmp_path / "worker-000"
    put(worker, {"summary.json": '{"rounds_completed": 2}', "model/config.json": "{}"})
    saved = worker / "model/model.safetensors"
    save_file({"weight": torch.ones(3)}, saved)
    if not has_links:
        monkeypatch.setattr("os.link", Mock(side_effect=PermissionError))
    write_results(tmp_path, {}, partial(export_newest, tmp_path), needs_model=True)
    export_run(tmp_path, tmp_path / "exported")
    assert (tmp_path / "model/model.safetensors").read_bytes() == saved.read_bytes()
    assert saved.stat().st_nlink == 1 + has_links
    assert (worker / "model/config.json").stat().st_nlink == 1
