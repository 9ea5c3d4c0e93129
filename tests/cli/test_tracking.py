"""Experiment trackers get a run's measurements, and can do it no harm."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import gossamer as gm
from gossamer.core import tracking
from gossamer.errors import ConfigError

Gossamer = Callable[..., Any]


class FakeRun:
    """Stands in for a run of trackio."""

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
    """The runs that a stand-in for trackio was given."""
    found: list[FakeRun] = []

    def init(**about: Any) -> FakeRun:
        found.append(FakeRun(about))
        return found[-1]

    module = ModuleType("trackio")
    module.init = init  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "trackio", module)
    return found


def test_a_tracker_gets_the_measurements_of_a_recipe(
    folder: Path, simulation: Any, gossamer: Gossamer, runs: list[FakeRun]
) -> None:
    outcome = gossamer("train", "recipe.toml", "--set", "run.track=trackio", "--out", "o")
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
    assert gossamer("train", "recipe.toml", "--set", "run.track=trackio", "--out", "o").code == 0
    assert "trackio has failed, and the run continues without it: no such host" in caplog.text


def test_a_tracker_that_hangs_holds_nobody_up(
    monkeypatch: pytest.MonkeyPatch, runs: list[FakeRun]
) -> None:
    for_ever = threading.Event()
    monkeypatch.setattr(FakeRun, "log", lambda self, values, step: for_ever.wait())
    monkeypatch.setattr(tracking, "_PATIENCE_S", 0.01)
    tracker = gm.Tracking("trackio")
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
    tracker = gm.Tracking("trackio")
    events: list[tuple[str, Mapping[str, Any]]] = [
        ("lost", {"worker": 1, "round": 1}),
        ("round", {"round": 2, "train_loss": 1.5, "totals": {"samples": 3}, "js_distance": None}),
    ]
    for event in events:
        tracker(*event)
    tracker.close()
    assert runs[0].logged == [(2, {"train_loss": 1.5})]


def test_a_tracker_that_has_ended_begins_another_run(runs: list[FakeRun]) -> None:
    tracker = gm.Tracking("trackio")
    for loss in (2.0, 1.0):
        tracker("boundary", {"round": 1, "loss": loss})
        tracker("end", {})
    assert [run.logged for run in runs] == [[(1, {"loss": 2.0})], [(1, {"loss": 1.0})]]


BESIDE_WANDB = """
import wandb
from gossamer.core import tracking

tracking._PATIENCE_S = 240
early = tracking.Tracking("wandb", name="early")
assert wandb.run is None
mine = wandb.init(project="mine", id="mine")
wandb.log({"own": 1.0}, step=100)
late = tracking.Tracking("wandb", name="late")
for tracker in (early, late):
    tracker("round", {"round": 3, "train_loss": 0.5})
    tracker("measure", {"round": 2, "eval_loss": 0.75})
    tracker("end", {})
assert wandb.run is mine
wandb.log({"own": 2.0}, step=101)
wandb.finish()
"""


def history_in(file: Path) -> list[dict[str, float]]:
    """Return the rows in wandb's log of a run: records with headers of 7 bytes, in one block."""
    from wandb.proto.wandb_internal_pb2 import Record

    data, rows = file.read_bytes()[7:], []
    while data:
        assert data[6] == 1, "a whole record"
        end = 7 + int.from_bytes(data[4:6], "little")
        items = Record.FromString(data[7:end]).history.item
        row = {item.key or item.nested_key[0]: json.loads(item.value_json) for item in items}
        rows.append({key: value for key, value in row.items() if not key.startswith("_")})
        data = data[end:]
    return [row for row in rows if row]


@pytest.mark.extended
@pytest.mark.processes
def test_wandb_keeps_the_programs_run_and_late_evaluations(tmp_path: Path) -> None:
    environment = {key: value for key, value in os.environ.items() if "WANDB" not in key}
    environment |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
    environment |= {f"WANDB_{kind}_DIR": str(tmp_path) for kind in ("CACHE", "CONFIG", "DATA")}
    environment |= {"WANDB_X_DISABLE_STATS": "true", "WANDB_X_DISABLE_META": "true"}
    subprocess.run([sys.executable, "-c", BESIDE_WANDB], env=environment, cwd=tmp_path, check=True)
    found = {file.stem: history_in(file) for file in tmp_path.glob("wandb/offline-*/*.wandb")}
    assert found.pop("run-mine") == [{"own": 1.0}, {"own": 2.0}]
    rows = [{"round": 3, "train_loss": 0.5}, {"round": 2, "eval_loss": 0.75}]
    assert list(found.values()) == [rows, rows]
