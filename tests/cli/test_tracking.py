"""Experiment trackers get a run's measurements, and can do it no harm."""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import gossamer as gm
from gossamer import tracking
from gossamer.errors import ConfigError

Gossamer = Callable[..., Any]


class FakeRun:
    """Stands in for a run of wandb or trackio."""

    def __init__(self, about: dict[str, Any]) -> None:
        self.about, self.logged, self.is_finished = (
            about,
            list[tuple[int, dict[str, float]]](),
            False,
        )

    def log(self, values: dict[str, float], step: int) -> None:
        self.logged.append((step, values))

    def finish(self) -> None:
        self.is_finished = True


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> list[FakeRun]:
    """The runs that a stand-in for wandb was given."""
    found: list[FakeRun] = []

    def init(**about: Any) -> FakeRun:
        found.append(FakeRun(about))
        return found[-1]

    module = ModuleType("wandb")
    module.init = init  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "wandb", module)
    return found


def test_a_tracker_gets_the_measurements_of_a_recipe(
    folder: Path, simulation: Any, gossamer: Gossamer, runs: list[FakeRun]
) -> None:
    outcome = gossamer("train", "recipe.toml", "--set", "run.track=wandb", "--out", "o")
    assert outcome.code == 0, outcome.err
    (run,) = runs
    assert run.about["name"] == "o" and run.about["config"]["train"]["workers"] == 3
    lines = [json.loads(line) for line in Path("o/metrics.jsonl").read_text().splitlines()]
    told = [(e["round"], e["eval_loss"]) for e in lines if e["kind"] == "measure"]
    assert [(step, v["eval_loss"]) for step, v in run.logged if "eval_loss" in v] == told
    assert run.is_finished


@pytest.mark.usefixtures("folder", "simulation", "runs")
def test_a_tracker_that_raises_is_left_behind(
    gossamer: Gossamer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def log(self: FakeRun, values: dict[str, float], step: int) -> None:
        raise OSError("no such host")

    monkeypatch.setattr(FakeRun, "log", log)
    assert gossamer("train", "recipe.toml", "--set", "run.track=wandb", "--out", "o").code == 0
    assert "wandb has failed, and the run continues without it: no such host" in caplog.text


def test_a_tracker_that_hangs_holds_nobody_up(
    monkeypatch: pytest.MonkeyPatch, runs: list[FakeRun]
) -> None:
    for_ever = threading.Event()
    monkeypatch.setattr(FakeRun, "log", lambda self, values, step: for_ever.wait())
    monkeypatch.setattr(tracking, "_PATIENCE_S", 0.01)
    tracker = gm.Tracking("wandb")
    tracker("boundary", {"round": 1, "loss": 2.0})
    tracker("end", {})
    for_ever.set()


def test_unknown_and_missing_trackers_are_refused(
    folder: Path, gossamer: Gossamer, monkeypatch: pytest.MonkeyPatch
) -> None:
    outcome = gossamer("train", "recipe.toml", "--set", 'run.track=["wandby"]')
    assert outcome.code == 2 and "tensorboard" in outcome.error_line
    monkeypatch.setitem(sys.modules, "trackio", None)
    with pytest.raises(ConfigError, match="needs trackio; install it with"):
        gm.Tracking("trackio")


def test_only_numbers_of_measurements_are_passed_on(runs: list[FakeRun]) -> None:
    tracker = gm.Tracking("wandb")
    events: list[tuple[str, Mapping[str, Any]]] = [
        ("lost", {"worker": 1, "round": 1}),
        ("round", {"round": 2, "train_loss": 1.5, "totals": {"samples": 3}, "js_distance": None}),
    ]
    for event in events:
        tracker(*event)
    tracker.close()
    assert runs[0].logged == [(2, {"train_loss": 1.5})]
