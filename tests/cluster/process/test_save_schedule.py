"""Programs that save as their run says."""

import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import gossamer as gm
from gossamer.cluster.process.saving import checkpointer, saver, shutdown
from gossamer.cluster.process.saving.checkpointer import SaveSchedule
from gossamer.core.files.checkpoint_folders import complete
from gossamer.errors import Interrupted
from gossamer.program.state import parameters
from gossamer.runtime.membership.protocol import CheckpointPlan
from harnesses.joining import PATIENCE_S, coordinator

METHOD = gm.LocalSGD(inner_steps=1)


@contextmanager
def joined(folder: Path, rounds: int, **settings: Any) -> Iterator[tuple[Any, nn.Linear]]:
    model = nn.Linear(1, 1)
    nn.init.zeros_(model.weight)
    with (
        coordinator(folder, METHOD, workers=1, rounds=rounds, **settings) as address,
        gm.join(address, method=METHOD, model=model, folder=folder / "run") as run,
    ):
        yield run, model


def saved_after(folder: Path, rounds: int, **settings: Any) -> list[int]:
    with joined(folder, rounds, keep_checkpoints=20, **settings) as (run, _):
        while run.step(1.0):
            pass
    return sorted(complete(folder / "run" / "worker-000"))


def test_a_resumed_run_keeps_its_interval_until_it_gets_another(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "gossamer.notices")
    assert saved_after(tmp_path, 5, checkpoint_every=4) == [4, 5]
    assert "every 4 rounds: an outage of all sites loses up to" in caplog.text
    assert saved_after(tmp_path, 9, evaluated_every=7) == [4, 5, 7, 8, 9]
    assert saved_after(tmp_path, 11, checkpoint_every="auto")[-3:] == [9, 10, 11]


def test_a_run_of_an_earlier_release_keeps_saving_each_round() -> None:
    schedule = SaveSchedule(None, 10**9)
    schedule.resume({"generation": 0})
    assert schedule.report(CheckpointPlan(), 0.0, None).stored_interval == 1


def test_dear_checkpoints_are_saved_at_the_start_and_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpointer, "SMALL_MODEL_BYTES", 0)
    monkeypatch.setattr(saver.Saver, "cost_s", 1000.0)
    assert saved_after(tmp_path, 8) == [1, 8]


def test_sigterm_within_a_long_round_saves_the_one_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutdown, "GRACE_SHARE", 0.0)
    monkeypatch.setattr(saver, "HOLDING_SHARE", math.inf)
    with pytest.raises(Interrupted), joined(tmp_path, 9, checkpoint_every=5) as (run, model):
        for _ in range(3):
            model.weight.data += 1
            run.step(1.0)
        model.weight.data += 1
        run.network.call(run._process.end_within, 30.0, lambda: run.network.stop(None))
        run.network.result.exception(PATIENCE_S)
        raise Interrupted("by SIGTERM")
    with joined(tmp_path, 9) as (run, model):
        assert torch.equal(model.weight, torch.tensor([[3.0]]))
        while run.step(1.0):
            pass


def test_the_run_chooses_the_place_of_the_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked, choose = [], vars(parameters)["choose_state_device"]

    def noted(place: Any, *more: Any) -> Any:
        asked.append(place.state_on)
        return choose(place, *more)

    monkeypatch.setattr(parameters, "choose_state_device", noted)
    assert saved_after(tmp_path, 1, state_on="host") == [1] and asked[-1] == "host"
