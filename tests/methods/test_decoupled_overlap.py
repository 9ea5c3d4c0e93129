"""Decoupled DiLoCo at its defaults: the learners' work reaches the model, and nobody is held up."""

import pytest
import torch

from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, Hang, Outage
from gossamer.sim.network.links import Network, WorkerLink
from harnesses.decoupled_runs import mean, run, total, while_training
from harnesses.goodput_cases import LoadedLinks, marked_steps
from harnesses.tiers import scheduled

pytestmark = pytest.mark.extended

AVERAGING = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "merge": "average"}


@pytest.mark.parametrize(
    "case",
    [
        LoadedLinks(workers=2, tensors=24, latency_s=3, rounds=5),
        LoadedLinks(workers=2, largest=30, inner_steps=100, limit="syncer", rounds=5),
        LoadedLinks(tensors=3, rounds=12, limit="sites", is_rough=True),
        *scheduled(
            LoadedLinks(workers=4, rounds=12, limit="sites", is_rough=True),
            LoadedLinks(largest=3, limit="sites"),
            LoadedLinks(workers=8, latency_s=0.5, is_rough=True),
        ),
    ],
)
def test_half_busy_links_waste_little_and_merge_in_each_round(case: LoadedLinks) -> None:
    result = case.run(numerics="none")
    assert while_training(result, "goodput") >= 0.9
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


@pytest.mark.standard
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


def test_a_link_that_needs_under_two_rounds_for_the_model_loses_nothing() -> None:
    result = LoadedLinks(rounds=12, last_link=0.3).run(numerics="none")
    assert total(result, "discarded_s") == 0


@pytest.mark.parametrize(
    "faults",
    [
        Faults(crashes=(CrashAt(worker=3, start=27.5, return_after=60),)),
        Faults(outages=(Outage(worker=3, start=27.5, duration=60),)),
    ],
    ids=["crash", "outage"],
)
def test_a_syncer_that_is_back_waits_for_more_than_the_first_report(faults: Faults) -> None:
    result = run(
        DecoupledDiLoCo(inner_steps=24),
        workers=3,
        rounds=6,
        numerics="none",
        timing=Timing(step_time=1.0),
        network=Network(deadline=100, workers=(WorkerLink(worker=2, latency=1.2),)),
        faults=faults,
    )
    assert total(result, "discarded_s") == 0


def test_each_step_is_in_the_model_once_though_the_syncer_dies_during_merges() -> None:
    away = Faults(crashes=(CrashAt(worker=2, start=38.5, return_after=30),))
    result = LoadedLinks(workers=2, rounds=5, tensors=2).run(AVERAGING, faults=away)
    assert while_training(result) == pytest.approx(1.0, abs=0.01)
    for tensor in result.averaged.values():
        torch.testing.assert_close(tensor[tensor != 0], torch.full((2 * 5 * 24,), 1 / 2))
