"""A merge's plan, the record that switches its rules, and the setting of its momentum."""

import re
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any

import pytest

import gossamer as gm
from gossamer.codec.partial import PartialFormat
from gossamer.comm.syncers.updates.downlink import UpdateSender
from gossamer.errors import ConfigError
from gossamer.merging.outer_step import Coefficients, IntervalRule, MergeKind, Occasion
from gossamer.merging.plan import MergeFacts, MergePlan, plan_merge
from gossamer.merging.rounding import Rounding
from gossamer.migrations.tuning import Tuning, tuning_of
from gossamer.recipe.loading import parse_method
from gossamer.tasks.toy import TinyMLP
from harnesses.decoupled_runs import QUIET, run

PACKAGE = Path(gm.__file__).parent
PARTIAL = Occasion(steps=13), MergeFacts(form=PartialFormat(32, 16))
LAST = Occasion(MergeKind.LAST, 13), MergeFacts(may_be_partial=True, share=0.25)
AFTER_OUTAGE = Occasion(MergeKind.OVERDUE, 600), MergeFacts(is_precise=True)


def planned(merge: tuple[Occasion, MergeFacts], **switches: Any) -> MergePlan:
    tuning = Tuning(**switches)
    return plan_merge(*merge, IntervalRule(0.5, lowers_inner_rate=True).tuned(tuning, 4), tuning)


def test_a_slice_gets_nesterovs_step_for_the_steps_of_a_sweep() -> None:
    step = planned(PARTIAL).step
    assert step.coefficients == pytest.approx((1, 0.5, 0.5 / (13 * 16), 13 * 16))


@pytest.mark.parametrize(("release", "limit"), [("0.9.0", 1), ("0.10.0", 1 / 0.7), ("0.11.0", 1)])
def test_only_runs_of_0_10_0_extrapolate(release, limit: float) -> None:
    plan = planned(PARTIAL, **asdict(tuning_of(release)))
    assert plan.extrapolation_max == pytest.approx(limit)


@pytest.mark.parametrize(
    ("release", "batch_divisor", "momentum"),
    [("0.10.0", 1, 0.8), ("0.11.0", 1, 0), ("0.11.0", 2, 0.8)],
)
def test_new_runs_have_momentum_only_with_a_divided_batch(release, batch_divisor, momentum) -> None:
    rule = IntervalRule(0.8).tuned(tuning_of(release), batch_divisor)
    assert rule.outer_values(40).outer_momentum == momentum


@pytest.mark.parametrize(
    ("switch", "merge", "decision", "on", "off"),
    [
        ("has_momentum", PARTIAL, lambda plan: plan.step.coefficients.uses_momentum, True, False),
        ("unshortens", LAST, lambda plan: plan.rounding, Rounding.UNSHORTENED, Rounding.USUAL),
        ("scales_last_merge", LAST, lambda plan: plan.share, 0.25, 1),
        ("favours_one_replica", AFTER_OUTAGE, lambda plan: plan.may_be_apart, True, False),
        (
            "has_precise_merges",
            AFTER_OUTAGE,
            lambda plan: plan.rounding,
            Rounding.PRECISE,
            Rounding.USUAL,
        ),
    ],
)
def test_the_record_switches_a_rule_off(switch, merge, decision, on, off) -> None:
    assert decision(planned(merge)) == on
    assert decision(planned(merge, **{switch: False})) == off


def test_the_record_switches_the_lower_rate_off() -> None:
    rule = IntervalRule(0.5, lowers_inner_rate=True)
    assert rule.tuned(Tuning(), 4).inner_share(13) == 0.7
    assert rule.tuned(Tuning(lowers_rate=False), 4).inner_share(13) == 1


def test_each_field_of_the_record_is_read() -> None:
    source = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
    read = set(re.findall(r"tuning(?:_of\([\w.]*\))?\.(\w+)", source))
    assert {field.name for field in fields(Tuning)} - read == set()


def test_the_default_method_asks_for_no_release() -> None:
    paths = [*PACKAGE.glob("merging/*.py"), *PACKAGE.glob("comm/syncers/**/*.py")]
    paths.append(PACKAGE / "methods/decoupled_diloco.py")
    asks = re.compile(r"\b(is_before|began_before)\(")
    assert [path.name for path in paths if asks.search(path.read_text())] == []


def test_its_arithmetic_knows_no_context_and_no_ranks() -> None:
    knows = re.compile(r"\b(ctx|async|await)\b|from gossamer\.sharding")
    assert [p.name for p in PACKAGE.glob("merging/*.py") if knows.search(p.read_text())] == []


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
        ({"began_with": "0.8.0"}, "keeps its outer step"),
    ],
)
def test_a_merge_momentum_that_would_be_ignored_is_refused(settings, advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        run(gm.build_method("recommended", settings | {"merge_momentum": 0.0}), rounds=1)


def test_an_outer_momentum_that_ends_frequent_merges_names_the_other_setting(notices) -> None:
    method = parse_method({"name": "recommended", "outer_momentum": 0.0})
    assert "merge_momentum" not in method.identity()
    assert "merge_momentum would change only the momentum" in notices.texts("auto_outer")[0]
