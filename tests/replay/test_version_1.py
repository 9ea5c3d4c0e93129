"""Tapes of release 0.3.0 with an event for each computation, as large models had them."""

import json
import tarfile
from pathlib import Path

import pytest
import torch
from store_threaded_tapes import STORED
from threaded import CASES, cut_into_segments, with_empty_calls, without_call

from gossamer.replay.conductor import Replay
from gossamer.replay.tapes import read_tapes
from gossamer.runtime.context import WorkerContext


def check_replay(name: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last bits depend on the processor: the parameters are compared up to rounding."""
    cut_into_segments(monkeypatch)
    with tarfile.open(STORED) as archive:
        archive.extractall(folder, filter="data")
    run = folder / "runs" / name
    parts = read_tapes(run)
    assert all(part.is_version_1 for part in parts) and parts[0].computes_in_thread
    stored = torch.tensor(json.loads((run / "parameters.json").read_text()))
    finished = [own for own in Replay(parts, CASES[name].job()).run() if own.has_finished]
    assert len(finished) >= len(stored) - 1
    for own in finished:
        torch.testing.assert_close(own.vectors[0], stored[own.worker])


@pytest.mark.standard
@pytest.mark.parametrize("name", CASES)
def test_a_released_tape_is_replayed(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_replay(name, tmp_path, monkeypatch)


@pytest.mark.matrix
@pytest.mark.parametrize("adds", [False, True])
@pytest.mark.parametrize("name", ["diloco", "factored", "streaming"])
def test_averages_may_compute_more_or_less_than_in_the_release(
    name: str, adds: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WorkerContext, "compute", with_empty_calls(0) if adds else without_call)
    check_replay(name, tmp_path, monkeypatch)
