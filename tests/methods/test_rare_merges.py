"""The default method on slow links: its outer momentum, its inner rate, and its last merge."""

import mmap
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import gossamer as gm
from gossamer.decoupled.default.learner import DefaultLearner
from gossamer.decoupled.default.message_size import observed_interval
from gossamer.decoupled.merging.outer_step import IntervalRule, MergeKind, Occasion, OuterState
from gossamer.methods.auto_outer import resolve_outer
from gossamer.outer.rule import OuterValues
from gossamer.outer.zero_pages import lazy_zeros_like
from gossamer.training.engine import Engine
from gossamer.training.scaling.step_factor import Scaling
from harnesses.decoupled_runs import run
from harnesses.toy_tasks import TinyMLP

DIVIDED = IntervalRule(0.5, lowers_inner_rate=True)
EARLY = IntervalRule.of_run(4, 300, share_of_long_run=0, is_divided=True).through_syncer(4)
PLAIN = OuterValues(1.0, 0.0)
LARGE = gm.Timing(step_time=1.0, parameters=8 * 10**9, ranks=8)


def moves(rule: IntervalRule, occasions: list[Occasion]) -> list[float]:
    """Return each merge's step, as a multiple of a pseudo-gradient that is steady in time."""
    outer = OuterState(torch.zeros(1), torch.zeros(1))
    found = []
    for occasion in occasions:
        outer.weights.zero_()
        outer.take(rule.step(occasion), [slice(0, 1)], torch.tensor([-float(occasion.steps)]))
        found.append(float(outer.weights) / occasion.steps)
    return found


@pytest.mark.parametrize(
    ("rule", "steps", "rate", "momentum"),
    [
        (DIVIDED, 15, 1, 0),
        (DIVIDED, 21, 1, 0.2),
        (DIVIDED, 180, 1, 0.5),
        (EARLY, 6, 1, 0),
        (EARLY, 9, 1, 0.25),
        (EARLY, 13, 1, 0.5),
        (IntervalRule(0.8), 30, 0.7, 0.8),
    ],
)
def test_a_merge_takes_the_step_of_pytorchs_sgd(rule, steps, rate, momentum) -> None:
    point, reference = torch.zeros(3), torch.zeros(3, requires_grad=True)
    optimizer = torch.optim.SGD([reference], rate, momentum, nesterov=momentum > 0)
    outer = OuterState(point, torch.zeros(3))
    for reference.grad in torch.linspace(-1, 2, 12).view(4, 3):
        outer.take(rule.step(Occasion(steps=steps)), [slice(0, 3)], reference.grad)
        optimizer.step()
    torch.testing.assert_close(point, reference.detach())


def test_steps_that_are_not_scaled_get_no_earlier_momentum_for_a_divided_batch() -> None:
    rule = IntervalRule.of_run(4, 300, share_of_long_run=0, is_divided=False).through_syncer(4)
    assert rule.outer_values(12) == PLAIN
    assert rule.outer_values(24) != PLAIN


@pytest.mark.parametrize(
    ("step_factor", "inner_share", "outer_rate"), [("auto", 0.7, 1), ("off", 1, 0.7)]
)
def test_without_scaling_the_outer_step_has_the_lower_rate(
    step_factor: str, inner_share: float, outer_rate: float
) -> None:
    method = gm.build_method("recommended", {"step_factor": step_factor})
    method = resolve_outer(method, num_workers=4, num_rounds=100)
    rule = method._outer_rule(SimpleNamespace(num_workers=4, num_rounds=100, batch_divisor=4))
    assert rule.inner_share(40) == inner_share
    assert rule.outer_values(40).outer_learning_rate == outer_rate


def test_the_momentum_grows_with_the_run_up_to_dilocos() -> None:
    rules = [
        IntervalRule.of_run(4, steps, share_of_long_run=steps / 120_000, is_divided=True)
        for steps in (60, 300, 60_000, 120_000, 240_000)
    ]
    assert [rule.momentum for rule in rules] == [0, 0.5, 0.7, 0.9, 0.9]
    assert [rule.inner_share(40) for rule in rules] == [1, 0.7, 0.7, 0.7, 0.7]


@pytest.mark.parametrize(
    ("between", "after"),
    [
        (Occasion(steps=5), 1.5),
        (Occasion(MergeKind.OVERDUE, 500), 1.5),
        (Occasion(MergeKind.LAST, 40), 1.875),  # one site has left
    ],
)
def test_momentum_begins_anew_after_a_fast_link_or_an_outage(between, after) -> None:
    occasions = [between, Occasion(steps=40), Occasion(steps=80), between, Occasion(steps=40)]
    assert moves(DIVIDED, occasions) == pytest.approx([1, 1.5, 1.75, 1, after])


@pytest.mark.parametrize(
    ("rule", "limits", "gain"),
    [
        (DIVIDED, {"rate_percent": 50}, 2),
        (DIVIDED, {"gain_percent_max": 130}, 1.3),
        (IntervalRule(0.5), {"rate_percent": 50}, 1.2),
    ],
)
def test_the_inner_rate_limits_the_gain(rule, limits, gain) -> None:
    assert moves(rule, [Occasion(steps=40, **limits)] * 30)[-1] == pytest.approx(gain)


@pytest.mark.parametrize("kind", [float, torch.tensor])
@pytest.mark.parametrize(("safe", "used"), [(0.0, 0.35), (0.1, 0.7), (0.9, 0.9), (5.0, 2.0)])
def test_a_rate_is_not_lowered_below_the_safe_one(kind, safe: float, used: float) -> None:
    scaling = Scaling(speedup=4, batch_divisor=4, always=True, inner_share=0.7)
    assert float(scaling.rate(kind(1.0), kind(1.0), peak=1.0, safe=safe)) == pytest.approx(used)


@pytest.mark.parametrize(
    ("steps", "merged", "gaps", "interval"),
    [(5, 0, {}, 5), (12, 2, {}, 40), (12, 23, {}, 12), (90, 24, {"0": 9, "1": 8, "2": 70}, 9)],
)
def test_a_slow_link_shows_before_an_interval_is_complete(steps, merged, gaps, interval) -> None:
    versions = (torch.arange(24) < merged).long()
    state = SimpleNamespace(
        steps=torch.tensor([1, steps]), versions=versions, merge_gaps=gaps, form=None
    )
    assert observed_interval(state) == pytest.approx(interval)


def test_plain_averages_leave_the_momentum_without_memory() -> None:
    def resident_bytes() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

    weights, delta = torch.ones(2**24), torch.ones(2**24)
    before = resident_bytes()
    outer = OuterState(weights, lazy_zeros_like(weights))
    for occasion in Occasion(steps=5), Occasion(MergeKind.OVERDUE, 500):
        outer.take(DIVIDED.step(occasion), [slice(0, 2**24)], delta)
    assert resident_bytes() - before < weights.nbytes / 2
    assert weights[-1] == -1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("link", "batch", "share"),
    [
        ("50Mbit/s", "keep", 0.92),  # 1 - 0.6 (1 - 2 / (2^0.2 4^0.5))
        ("1Tbit/s", "keep", 1),
        ("50Mbit/s", "grow", 1),
    ],
)
def test_a_slow_link_lowers_the_rate_of_a_divided_batch(link, batch, share, monkeypatch) -> None:
    rates, rate_of = [], Engine.learning_rate
    monkeypatch.setattr(Engine, "learning_rate", lambda *a: rates.append(rate_of(*a)) or rates[-1])
    run(
        gm.build_method("recommended", {"fragments": 2}),
        workers=2,
        rounds=4,
        training=gm.Training(global_batch=batch, learning_rate=0.01, schedule="constant"),
        network=gm.Network(bandwidth=link),
        timing=gm.Timing(step_time=2.0, parameters=2 * 10**9, ranks=8),
    )
    assert min(rates) == pytest.approx(0.01 * share)


@pytest.mark.extended
@pytest.mark.parametrize(("workers", "has_momentum"), [(2, False), (4, True)])
def test_merges_of_ten_steps_get_momentum_only_with_a_quarter_of_the_batch(
    workers, has_momentum, monkeypatch, notices
) -> None:
    monkeypatch.setattr(DefaultLearner, "_interval", 10)
    run(
        gm.build_method("recommended", {"fragments": 1}),
        workers=workers,
        rounds=4,
        training=gm.Training(global_batch="keep"),
    )
    assert ("rare_merges" in notices.codes) == has_momentum


@pytest.mark.extended
def test_a_last_merge_on_a_slow_link_takes_about_as_long_as_a_usual_one() -> None:
    given = {"network": gm.Network(bandwidth="200Mbit/s"), "timing": LARGE, "numerics": "none"}
    method = gm.build_method("recommended", {"syncers_at": "sites", "fragments": 12})
    result = gm.simulate(method=method, task=TinyMLP(num_hidden=2048), workers=2, rounds=5, **given)
    usual_s = 8e9 * 1.65 / 200e6
    assert result.summary["time_s"] - 5 * 30 < 1.5 * usual_s
