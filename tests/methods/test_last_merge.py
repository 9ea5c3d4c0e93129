"""The default rule's merges at a learner's end, after an outage, and of buffers."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from gossamer.core.metrics import OVERWRITTEN_STEPS
from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, Hang, LeaveAt
from gossamer.sim.simulate import simulate
from harnesses.decoupled_runs import FAST, QUIET, total
from harnesses.goodput_cases import LoadedLinks, marked_steps
from harnesses.listeners import Warnings

H = 8
CASE = LoadedLinks(workers=2, inner_steps=H, rounds=4, tensors=2, busy=0.1)
AVERAGING = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "merge": "average"}
SHARDED = {"syncers": 2, "syncers_divide": "learners"}


@pytest.mark.parametrize("settings", [{}, SHARDED, {"codec": "int8", "codec_down": "int8"}])
def test_learners_that_end_together_have_the_same_model(settings: dict[str, Any]) -> None:
    result = CASE.run(settings)
    assert torch.equal(*result.parameters)
    assert total(result, "merged_steps") == CASE.tensors * 2 * 4 * H


def test_a_drained_learners_last_steps_are_in_the_model() -> None:
    result = CASE.run(AVERAGING, faults=Faults(leaves=(LeaveAt(worker=1, start=H + 1.5),)))
    assert result.workers == (0,)
    assert marked_steps(result) == result.summary["samples"]


@pytest.mark.extended
@pytest.mark.parametrize("settings", [{}, SHARDED])
def test_the_steps_of_an_outage_get_no_momentum(settings: dict[str, Any]) -> None:
    syncers = range(2, 2 + settings.get("syncers", 1))
    away = Faults(crashes=[CrashAt(worker=s, start=H + 7, return_after=5 * H) for s in syncers])
    case = LoadedLinks(workers=2, inner_steps=H, rounds=10, tensors=2, busy=0.1)
    for marks in case.run({"merge": "average", **settings}, faults=away).averaged.values():
        assert marks[1] > 1 / 2
        torch.testing.assert_close(marks[2 * 3 * H : 2 * 6 * H], torch.full((2 * 3 * H,), 1 / 2))


def test_an_outage_clears_the_momentum() -> None:
    away = Faults(crashes=[CrashAt(worker=2, start=1.5 * H, return_after=3 * H)])
    case = LoadedLinks(workers=2, inner_steps=H, rounds=9, tensors=1, busy=0.1)
    (marks,) = case.run(AVERAGING | {"outer_momentum": 0.5}, faults=away).averaged.values()
    # The first step was in one Nesterov step before the outage, and no later one carries it on.
    assert float(marks[1]) == pytest.approx((1 + 0.5) / 2)


def test_the_last_learner_counts_no_more_than_before() -> None:
    late = Faults(hangs=(Hang(worker=1, start=3 * H + 3.5, duration=3),))
    case = LoadedLinks(workers=2, inner_steps=H, rounds=4, tensors=1, busy=0.01)
    (marks,) = case.run(AVERAGING, faults=late).averaged.values()
    assert float(marks[2 * 4 * H]) == pytest.approx(1 / 2)  # a step that it has merged alone


def test_replicas_that_have_moved_apart_are_not_averaged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.decoupled.merging.plan.APART_STEPS", 4 * H)
    away, heard = Faults(crashes=[CrashAt(worker=2, start=2, return_after=5 * H)]), Warnings()
    case = LoadedLinks(workers=2, inner_steps=H, rounds=8, tensors=2, busy=0.1)
    result = case.run(AVERAGING, faults=away, listener=heard)
    first, second = result.averaged.values()
    kept = [marks[1 : 1 + 2 * 5 * H] > 0.9 for marks in (first, second)]  # marks are orthogonal
    assert torch.equal(*kept) and kept[0].sum() == 5 * H
    assert any("too far apart" in line for line in heard.said)
    # The other learner's steps are not in the model, and it knows that they are lost.
    assert int((first[1 : 1 + 2 * 5 * H] == 0).sum()) == 5 * H
    assert 2 * 8 * H - marked_steps(result) == total(result, OVERWRITTEN_STEPS) / case.tensors


def test_a_syncer_that_is_gone_for_the_last_rounds_spoils_nothing() -> None:
    gone, heard = Faults(crashes=[CrashAt(worker=2, start=9 * H)]), Warnings()
    case = LoadedLinks(workers=2, inner_steps=H, rounds=12, tensors=2, busy=0.1)
    for marks in case.run(AVERAGING, faults=gone, listener=heard).averaged.values():
        torch.testing.assert_close(marks[marks != 0], torch.full((2 * 12 * H,), 1 / 2))
    assert any("was away for the last 3 rounds" in line for line in heard.said)
    assert not any("without a merge" in line for line in heard.said)


def test_steps_from_before_a_long_pause_are_not_added() -> None:
    case = LoadedLinks(workers=2, inner_steps=H, rounds=9, tensors=1, busy=0.1)
    result = case.run(faults=Faults(hangs=(Hang(worker=1, start=H + 5.5, duration=7 * H),)))
    assert 2 * 9 * H - marked_steps(result) == total(result, OVERWRITTEN_STEPS) > 0


class Drifting:
    """Worker m adds m to one buffer in each step, and 1 to another; a large third is constant."""

    def __init__(self) -> None:
        self.seen: dict[int, tuple[float, float]] = {}

    def build(self) -> nn.Module:
        model = nn.Linear(1, 1)
        for name, size in (("own", 1), ("common", 1), ("table", 1 << 20)):
            model.register_buffer(name, torch.zeros(size))
        return model

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.tensor([float(worker)])

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        if model.training:
            self.seen[int(batch)] = float(model.own.add_(batch)), float(model.common.add_(1))
        return model(batch).square().sum()

    def eval_batches(self) -> list[Tensor]:
        return [torch.zeros(1)]


def test_changing_buffers_are_merged_in_each_round() -> None:
    task, rounds = Drifting(), 4
    result = simulate(
        method=DecoupledDiLoCo(inner_steps=H),
        task=task,
        workers=2,
        rounds=rounds,
        network=FAST,
        timing=Timing(step_time=1.0),
        measure=QUIET,
    )
    # The large chunk is pulled from the second boundary on. Each mean arrives one step after its
    # boundary, and replaces that step's change.
    mean = (2 * H + (rounds - 3) * (H - 1)) / 2
    assert task.seen == {0: (mean, rounds * H), 1: (mean + H - 1, rounds * H)}
    assert result.summary["bytes_by_kind"]["buffers"] < 4 << 20


def test_counters_take_the_maximum() -> None:
    class Counting(Drifting):
        def build(self) -> nn.Module:
            model = nn.Linear(1, 1)
            model.register_buffer("count", torch.zeros(1, dtype=torch.int64))
            return model

        def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
            if model.training:
                counts[int(batch)] = int(model.count.add_(1 + int(batch)))
            return model(batch).square().sum()

    counts: dict[int, int] = {}
    method, timing = DecoupledDiLoCo(inner_steps=H), Timing(step_time=1.0)
    simulate(
        method=method,
        task=Counting(),
        workers=2,
        rounds=2,
        network=FAST,
        timing=timing,
        measure=QUIET,
    )
    # Worker 0 takes the other's count of the first round, one step into the second.
    assert counts == {0: 2 * H + H - 1, 1: 4 * H}
