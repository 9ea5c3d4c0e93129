"""A merge's plan, and the setting of its momentum."""

import re
from pathlib import Path

import pytest

import gossamer as gm
from gossamer.comm.codec.partial.formats import PartialFormat
from gossamer.decoupled.merging.outer_step import Coefficients, IntervalRule, MergeKind, Occasion
from gossamer.decoupled.merging.plan import MergeFacts, MergePlan, plan_merge
from gossamer.decoupled.merging.rounding import Rounding
from gossamer.decoupled.updates.downlink import UpdateSender
from gossamer.errors import ConfigError
from gossamer.recipe.loading import parse_method
from harnesses.decoupled_runs import QUIET, run
from harnesses.toy_tasks import TinyMLP

PACKAGE = Path(gm.__file__).parent
PARTIAL = Occasion(steps=13), MergeFacts(form=PartialFormat(32, 16))
LAST = Occasion(MergeKind.LAST, 13), MergeFacts(may_be_partial=True, share=0.25)
AFTER_OUTAGE = Occasion(MergeKind.OVERDUE, 600), MergeFacts(is_precise=True)


def planned(merge: tuple[Occasion, MergeFacts]) -> MergePlan:
    return plan_merge(*merge, IntervalRule(0.5, lowers_inner_rate=True).through_syncer(4))


def test_a_slice_gets_nesterovs_step_for_the_steps_of_a_sweep() -> None:
    step = planned(PARTIAL).step
    assert step.coefficients == pytest.approx((1, 0.5, 0.5 / (13 * 16), 13 * 16))


@pytest.mark.parametrize(("batch_divisor", "momentum"), [(1, 0), (2, 0.8)])
def test_merges_have_momentum_only_with_a_divided_batch(batch_divisor, momentum) -> None:
    rule = IntervalRule(0.8).through_syncer(batch_divisor)
    assert rule.outer_values(40).outer_momentum == momentum


def test_a_last_merge_has_its_sites_share_and_is_not_shortened() -> None:
    plan = planned(LAST)
    assert (plan.share, plan.rounding, plan.may_be_apart) == (0.25, Rounding.UNSHORTENED, False)


def test_a_merge_after_a_long_outage_is_precise_and_may_favour_one_replica() -> None:
    plan = planned(AFTER_OUTAGE)
    assert (plan.share, plan.rounding, plan.may_be_apart) == (1, Rounding.PRECISE, True)


def test_its_arithmetic_knows_no_context_and_no_ranks() -> None:
    knows = re.compile(r"\b(ctx|async|await)\b|from gossamer\.sharding")
    paths = list(PACKAGE.glob("decoupled/merging/*.py"))
    assert paths and [p.name for p in paths if knows.search(p.read_text())] == []


@pytest.mark.extended
def test_merge_momentum_changes_only_the_momentum(monkeypatch: pytest.MonkeyPatch) -> None:
    plans: list[MergePlan] = []
    take_step = UpdateSender.take_partial_step
    monkeypatch.setattr(
        UpdateSender,
        "take_partial_step",
        lambda *given: plans.append(given[-1]) or take_step(*given),
    )

    def plans_with(momentum: float | None, batch: str = "keep") -> list[MergePlan]:
        plans.clear()
        gm.simulate(
            method=gm.build_method("recommended", {"merge_momentum": momentum}),
            task=TinyMLP(128, 128, 72),
            workers=2,
            rounds=4,
            training=gm.Training(global_batch=batch),
            numerics="none",
            measure=QUIET,
            network=gm.Network(bandwidth="50Mbit/s"),
            timing=gm.Timing(step_time=1.0, parameters=10**9, ranks=8),
        )
        return list(plans)

    usual, without, given = map(plans_with, (None, 0.0, 0.8))
    assert [plan.form for plan in usual] == [plan.form for plan in without]
    assert [plan.form for plan in usual] == [plan.form for plan in given]
    assert usual[-1].step.coefficients.uses_momentum
    assert {plan.step.coefficients for plan in without} == {Coefficients()}
    assert given[-1].step.coefficients.decay == 0.8
    assert plans_with(None, "grow")[-1].step.coefficients == Coefficients()
    assert plans_with(0.8, "grow")[-1].step.coefficients.decay == 0.8


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"inner_steps": 4}, "give outer_momentum instead"),
        ({"outer_momentum": 0.5, "merge_every": "auto"}, "give outer_momentum instead"),
    ],
)
def test_a_merge_momentum_that_would_be_ignored_is_refused(settings, advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        run(gm.build_method("recommended", settings | {"merge_momentum": 0.0}), rounds=1)


def test_an_outer_momentum_that_ends_frequent_merges_names_the_other_setting(notices) -> None:
    method = parse_method({"name": "recommended", "outer_momentum": 0.0})
    assert "merge_momentum" not in method.identity()
    assert "merge_momentum would change only the momentum" in notices.texts("auto_outer")[0]
