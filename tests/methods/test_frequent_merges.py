"""`merge_every = "auto"`: the interval that occurs, and the outer step for it."""

from itertools import accumulate, count

import pytest

from gossamer.core.metrics import EFFECTIVE_STEPS
from gossamer.decoupled.costs import FRAGMENT_S, MergeCost
from gossamer.decoupled.merging.interval import merge_interval
from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.training.settings import Training
from harnesses.decoupled_runs import mean, run
from harnesses.goodput_cases import LoadedLinks, marked_steps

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
    assert [merge_interval(30, rounds, 0.0) for rounds in (10, 500, 5000)] == [3, 15, 24]
    assert merge_interval(120, 5000, 0.0) == 24  # with the longer rounds of a divided batch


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

    settings = AUTO | {"merge_momentum": 0.5} if is_frequent else {}
    method = Resumed(inner_steps=30, update_guard=False, **settings)
    timing = Timing(step_time=0.001)  # so that merges are rare enough for momentum
    run(method, workers=2, rounds=3, timing=timing, training=Training(learning_rate=1e-9))
    assert (states[-1].point.mean() < -0.3) == (was == is_frequent)


def test_a_merge_costs_its_handling_as_far_as_the_cores_are_shared() -> None:
    lost_s: list[float] = []

    def overhead_s(handling_s: float) -> float:
        lost_s.append(2 * handling_s)
        return sum(lost_s)

    cost = MergeCost(9.0, 2, overhead_s, handling_s=0.5)
    for _ in range(2 * 3):
        cost.count_update()
    assert cost.seconds == pytest.approx(2 * 0.5 + 2 * FRAGMENT_S)
