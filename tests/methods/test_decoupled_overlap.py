"""Decoupled DiLoCo at its defaults: the learners' work reaches the model, and nobody is held up."""

from __future__ import annotations

import pytest
import torch

from gossamer.sim.faults.settings import Faults, Hang
from harnesses.decoupled_runs import mean, total
from harnesses.goodput_cases import LoadedLinks, marked_steps

AVERAGING = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "merge": "average"}


@pytest.mark.parametrize(
    "case",
    [
        LoadedLinks(tensors=24, latency_s=3, rounds=5),
        LoadedLinks(workers=2, largest=30, inner_steps=100, limit="syncer"),
        LoadedLinks(largest=3, limit="sites"),
        LoadedLinks(workers=8, latency_s=0.5, is_rough=True),
        LoadedLinks(workers=4, rounds=12, limit="sites", is_rough=True),
    ],
)
def test_half_busy_links_waste_little_and_merge_in_each_round(case: LoadedLinks) -> None:
    result = case.run(numerics="none")
    assert result.summary["goodput"] >= 0.9
    merges = total(result, "merged_learners") / case.workers / case.tensors
    assert merges >= case.rounds - 1


@pytest.mark.parametrize("due_steps", [None, 2])
def test_the_work_that_is_not_recorded_as_discarded_is_in_the_model(due_steps: int | None) -> None:
    result = LoadedLinks(rounds=4, tensors=3, largest=2, last_link=0.8).run(
        {"due_steps": due_steps}
    )
    discarded = total(result, "discarded_s")
    assert marked_steps(result) == pytest.approx(3 * 4 * 24 - discarded)
    assert (discarded == 0) == (due_steps is None)


def test_each_step_is_in_the_model_once() -> None:
    result = LoadedLinks(workers=2, rounds=4, tensors=2).run(AVERAGING)
    for tensor in result.averaged.values():
        torch.testing.assert_close(tensor[tensor != 0], torch.full((2 * 4 * 24,), 1 / 2))


def test_overloaded_links_make_merges_rarer_and_lose_nothing() -> None:
    result = LoadedLinks(busy=3, rounds=20).run(numerics="none")
    assert total(result, "discarded_s") == 0
    assert mean(result, "merged_steps") >= 2 * 24


@pytest.mark.parametrize("hangs", [False, True])
def test_a_straggler_holds_up_only_the_first_merges(hangs: bool) -> None:
    faults = Faults(hangs=(Hang(worker=2, start=30, duration=400),) if hangs else ())
    case = LoadedLinks(rounds=20, last_link=1 if hangs else 0.1)
    assert mean(case.run(numerics="none", faults=faults), "merged_steps") < 1.15 * 24
