"""The goodput of a user's loop, against the loop's own clock."""

import time
from pathlib import Path

import pytest
import torch

import gossamer as gm
from gossamer.cluster.process.trainer import ProcessProgress
from harnesses.joining import coordinator, coordinator_and_syncers


def test_copies_from_and_to_the_model_are_no_goodput(tmp_path: Path) -> None:
    method = gm.DiLoCo(inner_steps=2)
    model = torch.nn.Linear(2, 2)
    copies_s = []

    def slow_copies() -> dict[str, torch.Tensor]:
        copies_s.append(0.05)
        time.sleep(copies_s[-1])
        return {}

    with (
        coordinator(tmp_path, method, workers=1, rounds=3) as address,
        gm.join(address, method=method, model=model, master_weights=slow_copies) as run,
    ):
        while not run.over:
            time.sleep(0.02)
            run.step(1.0)
    useful_s = run.summary["goodput"] * run.summary["time_s"]
    assert len(copies_s) >= 6  # before and after each round
    assert 5 * 0.02 < useful_s < run.summary["train_time_s"] - sum(copies_s[:5])


@pytest.mark.extended
def test_other_work_in_a_discarded_step_is_subtracted_once(tmp_path: Path) -> None:
    method = gm.DecoupledDiLoCo(inner_steps=4, fragments=1, due_steps=3, waits=True)
    model = torch.nn.Linear(2, 2)
    with (
        coordinator_and_syncers(tmp_path, method, workers=1, rounds=3) as address,
        gm.join(address, method=method, model=model) as run,
    ):
        while not run.over:  # the steps between a pull and its update are overwritten
            with run.busy("evaluation", at_most=60):
                time.sleep(0.1)
            run.step(1.0, num_samples=1)
    assert run._process is not None
    progress = run._process.progress
    assert 0 <= progress.discarded_s() <= progress.train_s() - progress.aside_s


def test_other_work_is_no_goodput_while_it_lasts() -> None:
    progress = ProcessProgress()
    progress.trainings = 1
    with progress.busy("evaluation", 60):
        progress.trains_since_ns = time.monotonic_ns()
        time.sleep(0.01)
        assert progress.useful_s() <= 0
