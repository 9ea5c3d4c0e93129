"""A run's forecast of its epochs, against figures that follow from its sites' reports."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.cluster.coordinator.monitoring import forecasts
from gossamer.cluster.coordinator.monitoring.forecasts import Outlook
from gossamer.methods.auto_outer import resolve_outer
from gossamer.runtime.performance import pace
from gossamer.runtime.performance.alone import TimeAlone
from gossamer.runtime.performance.costs import Tally, Workload
from gossamer.runtime.performance.epoch_factor import Fit
from gossamer.runtime.performance.goodput import Effort
from harnesses.joining import coordinator_and_syncers

DEFAULT = gm.build_method("recommended", {})
RUNNING = resolve_outer(DEFAULT.with_batch_divisor(4), 4, 3)


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    lines: list[str] = []
    monkeypatch.setattr(forecasts, "notify", lambda _, text, **__: lines.append(text))
    monkeypatch.setattr(forecasts, "FIT", Fit(0.25, 0.5, 1, 1, by_size=0.25))
    return lines


def report(
    steps: int = 60,
    method: gm.Method = RUNNING,
    alone_s: float = 1200,
    **changes: Any,
) -> None:
    """Of four sites with 300 steps of a second, which merge a fifth every 12 steps."""
    work = {"planned": 9600, "step_examples": 8, "batch_divisor": 4, "shared_steps": 300}
    merges = {"merges": 10, "merged_rounds": 1, "sized_merges": 10, "shortfall_sum": 50}
    forecast = forecasts.EpochForecast()
    for worker in [*range(4)] * 2:
        time_s = steps
        effort = Effort(
            process="a", time_s=time_s, useful_s=time_s, settled_s=0, rounds=0, round_s=0,
            tally=Tally(examples=8 * steps, examples_s=time_s, **merges),
            workload=Workload(unit="examples", **work | changes),
        )  # fmt: skip
        forecast.note(worker, effort)
        forecast.tell(method, range(4), Outlook(300, 240, TimeAlone(alone_s, alone_s)))


def test_both_kinds_are_told_once_with_their_times(told: list[str]) -> None:
    report(epochs=2)
    (line,) = told
    assert "1.20 to 1.88 times its epochs if you fine-tune, and 1.60 to 2.50 times" in line
    assert "the program's epochs (2) are those for one machine" in line
    assert "train for 2.4 to 3.8 epochs (7.0 to 10.4 min, which still pays)" in line
    assert "from scratch 3.2 to 5 epochs (9.0 to 13.5 min, which still pays)" in line


def test_early_steps_own_data_and_other_methods_get_no_forecast(told: list[str]) -> None:
    report(steps=20)
    report(shared_steps=0)
    report(method=gm.DiLoCo())
    assert told == []


def test_a_larger_batch_widens_the_range_until_it_is_unknown(told: list[str]) -> None:
    report(batch_divisor=3)
    report(batch_divisor=1)
    wider, unknown = told
    assert "1.20 to 2.50 times its steps" in wider
    assert "unknown, as the sites together have 4 times the program's batch" in unknown


def test_further_epochs_may_take_the_gain(told: list[str]) -> None:
    report(alone_s=510)
    (line,) = told
    assert "10.4 min, which may not pay)" in line and "13.5 min, which does not pay)" in line


@pytest.mark.extended
def test_a_run_of_programs_tells_it_while_they_train(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_told = threading.Event()
    monkeypatch.setattr(pace, "_TIMED_S", 0.0)
    monkeypatch.setattr(forecasts, "_TOLD_AFTER_S", 0.0)

    def notify(code: str, text: str, severity: str) -> None:
        if code == "expected_epochs":
            is_told.set()

    monkeypatch.setattr(forecasts, "notify", notify)

    def loop(worker: int) -> None:
        model = torch.nn.Linear(1, 1)
        with gm.join(address, model=model, worker=worker, folder=tmp_path) as run:
            loader = run.prepare(DataLoader(torch.arange(8000), 2))
            for _ in (batch for _ in run.epochs(1) for batch in loader):
                run.step(1.0 + worker)
                if is_told.wait(0.02):
                    run.end_early()

    with (
        coordinator_and_syncers(tmp_path, DEFAULT, workers=2, rounds=None) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        list(threads.map(loop, range(2)))
    assert is_told.is_set()
