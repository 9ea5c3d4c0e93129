"""`merge_every = "auto"`: the interval that occurs, and the outer step for it."""

import math
from itertools import accumulate, count

import pytest
import torch

from gossamer.merging.former_outer_step import FormerRule
from gossamer.merging.interval import merge_interval
from gossamer.merging.outer_step import WHOLE_RUN, Occasion, OuterState
from gossamer.methods import DecoupledDiLoCo
from gossamer.metrics import EFFECTIVE_STEPS
from gossamer.migrations.tuning import tuning_of
from gossamer.mixing.costs import FRAGMENT_S, MergeCost
from gossamer.outer.rule import OuterValues
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.training.settings import Training
from harnesses.decoupled_runs import mean, run
from harnesses.goodput_cases import LoadedLinks, marked_steps

RARE = OuterValues(0.7, 0.6)
AUTO = {"merge_every": "auto", "outer": "auto", "merge": "average"}


@pytest.mark.parametrize(("step_s", "steps"), [(1.0, 3), (0.0125, 10), (0.001, 30)])
def test_merges_take_a_twentieth_of_the_loops_time(step_s: float, steps: int) -> None:
    method = DecoupledDiLoCo(inner_steps=30, **AUTO)
    result = run(method, workers=2, numerics="none", timing=Timing(step_time=step_s))
    assert mean(result, EFFECTIVE_STEPS) == pytest.approx(steps, rel=0.1)


@pytest.mark.extended
@pytest.mark.parametrize(("ranks", "steps"), [(None, 16), (8, 4)])
def test_a_small_model_merges_as_the_one_that_it_is_timed_as(ranks: int | None, steps: int) -> None:
    # Copies of 8e9 values take 4 s, which the ranks share, and 24 hand-offs 0.14 s.
    # One rank would need 21 steps for a twentieth; the geometric mean with 12 is 16.
    more = {"network": Network(bandwidth="8Tbit/s"), "numerics": "none", "rounds": 3}
    timing = Timing(step_time=4.0, parameters=8 * 10**9, payload_dtype="int8", ranks=ranks)
    result = run(DecoupledDiLoCo(inner_steps=30, **AUTO), workers=2, timing=timing, **more)
    assert 0.7 * steps < mean(result, EFFECTIVE_STEPS) < 1.1 * steps  # the last merge is shorter


def test_a_measured_cost_replaces_the_estimate() -> None:
    class Measuring(DecoupledDiLoCo):
        async def run(self, ctx, state):
            totals = count(0, 0.49)  # nearly a twentieth of ten steps
            ctx.progress.overhead_s = lambda _: next(totals)
            await super().run(ctx, state)

    method, timing = Measuring(inner_steps=30, **AUTO), Timing(step_time=1.0)
    result = run(method, workers=2, rounds=10, numerics="none", timing=timing)
    assert mean(result, EFFECTIVE_STEPS) == pytest.approx(10, rel=0.1)


def test_a_cost_is_that_of_all_fragments_and_ignores_a_disturbance() -> None:
    totals = accumulate([100.0, 0, 2, 2, 50, 2])
    cost, found = MergeCost(9.0, 3, lambda _: next(totals)), []
    for _ in range(5 * 3):
        cost.count_update()
        found.append(cost.seconds)
    assert found == pytest.approx([9] * 5 + [2 + 3 * 0.006] * 10)  # with three fragments' messages


def test_a_slower_link_makes_them_rarer_and_loses_no_step() -> None:
    result = LoadedLinks(workers=2, tensors=2, rounds=5, busy=0.25).run(AUTO)
    # The model takes 6 steps each way, and an answer waits for half as many new ones at most.
    assert 6 <= mean(result, EFFECTIVE_STEPS) <= 1.5 * 2 * 6
    assert marked_steps(result) == 2 * 24 * 5


def test_a_full_link_carries_answers_and_updates_at_the_same_time() -> None:
    case = LoadedLinks(workers=2, tensors=6, rounds=12, busy=1, limit="syncer")
    # One direction after the other would take two rounds.
    assert mean(case.run(AUTO, numerics="none"), EFFECTIVE_STEPS) < 1.6 * 24


def test_a_long_run_merges_less_often() -> None:
    today = tuning_of()
    assert [merge_interval(30, rounds, 0.0, today) for rounds in (10, 500, 5000)] == [3, 15, 24]
    assert merge_interval(120, 5000, 0.0, today) == 24  # with the longer rounds of a divided batch
    assert merge_interval(120, 5000, 0.0, tuning_of("0.9.0")) == 120


@pytest.mark.parametrize("interval", [2, 10])
def test_a_stored_runs_trend_moves_the_weights_as_far_at_any_interval(interval: int) -> None:
    point, steps, memory = torch.zeros(1), 1000, 0.15
    rule = FormerRule(run_steps=steps, rare=RARE, trend=1.0)
    outer = OuterState(point, torch.zeros(1))
    for done in range(interval, steps + 1, interval):
        step = rule.step(Occasion(steps=interval, progress=WHOLE_RUN * done // steps))
        outer.take(step, [slice(0, 1)], torch.tensor([-interval / steps]))
    # The integral of 1 + x (1 - exp(-x / memory)) from 0 to 1.
    expected = 1.5 - memory**2 + memory * (1 + memory) * math.exp(-1 / memory)
    assert float(point) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(("was", "is_frequent"), [(True, False), (False, True), (True, True)])
def test_a_momentum_of_the_other_outer_step_is_cleared(was: bool, is_frequent: bool) -> None:
    states = []

    class Resumed(DecoupledDiLoCo):
        def init_syncer(self, replica, num_workers):
            state = super().init_syncer(replica, num_workers)
            state.step, state.has_trend = 1, was
            state.momentum.fill_(10.0)
            states.append(state)
            return state

    method = Resumed(
        inner_steps=8, update_guard=False, began_with="0.7.0", **AUTO if is_frequent else {}
    )
    run(method, workers=2, rounds=2, training=Training(learning_rate=1e-9))
    assert (states[-1].point.mean() < -0.3) == (was == is_frequent)


@pytest.mark.parametrize(("steps", "batch_divisor"), [(15, 1), (60, 4)])
def test_a_stored_runs_frequent_merges_are_plain_averages(steps: int, batch_divisor: int) -> None:
    point, deltas = torch.zeros(3), torch.linspace(-1, 2, 12).view(4, 3)
    rule = FormerRule(run_steps=100, rare=RARE, batch_divisor=batch_divisor)
    step = rule.step(Occasion(steps=steps, progress=WHOLE_RUN))
    outer = OuterState(point, torch.zeros(3))
    for delta in deltas:
        outer.take(step, [slice(0, 3)], delta)
    torch.testing.assert_close(point, -deltas.sum(0))


@pytest.mark.parametrize(
    ("release", "given", "batch_divisor", "expected"),
    [
        ("0.8.0", None, 1, (0, 1)),
        ("0.7.0", None, 1, (1, 1)),
        ("0.8.0", None, 4, (0, 4)),
        ("0.8.0", "keep", 1, (0, 2)),
    ],
)
def test_a_syncer_has_the_trend_of_its_release_and_the_divisor_of_its_run(
    monkeypatch, release, given, batch_divisor, expected
) -> None:
    made = []
    step = FormerRule.step
    monkeypatch.setattr(FormerRule, "step", lambda *given: made.append(given[0]) or step(*given))
    method = DecoupledDiLoCo(inner_steps=4, began_with=release, **AUTO)
    method = method.with_batch_divisor(batch_divisor)
    run(method, workers=2, rounds=1, training=Training(global_batch=given))
    assert {(rule.trend, rule.batch_divisor) for rule in made} == {expected}


def test_a_stored_runs_rare_merges_take_nesterovs_step() -> None:
    point, reference = torch.zeros(3), torch.zeros(3, requires_grad=True)
    optimizer = torch.optim.SGD([reference], *RARE, nesterov=True)
    step = FormerRule(run_steps=1000, rare=RARE).step(Occasion(steps=40))
    outer = OuterState(point, torch.zeros(3))
    for reference.grad in torch.linspace(-1, 2, 12).view(4, 3):
        outer.take(step, [slice(0, 3)], reference.grad)
        optimizer.step()
    torch.testing.assert_close(point, reference.detach())


def test_a_merge_costs_its_handling_as_far_as_the_cores_are_shared() -> None:
    lost_s: list[float] = []

    def overhead_s(handling_s: float) -> float:
        lost_s.append(2 * handling_s)
        return sum(lost_s)

    cost = MergeCost(9.0, 2, overhead_s, handling_s=0.5)
    for _ in range(2 * 3):
        cost.count_update()
    assert cost.seconds == pytest.approx(2 * 0.5 + 2 * FRAGMENT_S)
