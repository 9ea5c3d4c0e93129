"""Fault plans that judge the model; `tests/stress/model_plans.py` runs many more."""

from dataclasses import replace
from unittest.mock import patch

import pytest
import torch

from gossamer.decoupled.default.merge_policy import MergePolicy
from gossamer.decoupled.merging.outer_step import Coefficients, IntervalRule, MergeKind
from gossamer.decoupled.messages import Report
from gossamer.errors import InvariantViolated
from gossamer.methods import RECOMMENDED
from gossamer.methods.gasloc import GASLoC
from gossamer.runtime.order.account import Account
from gossamer.sim.faults.settings import Faults
from harnesses.last_rounds import FAULTS, Fault, check_end, faults_of
from harnesses.model_plans import (
    STEP_S,
    SYSTEMS,
    Marks,
    Plan,
    Trial,
    check_losses,
    check_marks,
    lost_host_plan,
    marking,
    missing_marks,
    mixed_plan,
    paused_holder_plan,
    random_plan,
)
from harnesses.notices import noticed

pytestmark = pytest.mark.extended

SAYS_SO = "says that examples are missing"


def written_plan(system: str, speeds: tuple[float, ...], **faults: object) -> Plan:
    return replace(random_plan(system, 0), speeds=speeds, faults=Faults(**faults))


def hub_outage(start_s: float, length_s: float) -> dict[str, list[dict[str, float]]]:
    return {
        "coordinator_restarts": [{"start": start_s, "duration": length_s}],
        "crashes": [{"worker": 2, "start": start_s, "return_after": length_s}],
    }


@pytest.mark.parametrize("system", SYSTEMS)
def test_each_example_reaches_the_final_model_or_the_run_says_so(system: str) -> None:
    for seed in range(8 if system == RECOMMENDED else 3):
        check_marks(mixed_plan(system, seed))


@pytest.mark.parametrize("kind", ["killed", "paused"])  # a paused syncer still seems to be there
def test_a_site_that_has_ended_during_an_outage_merges_and_trains_on(kind: str) -> None:
    faults = hub_outage(2, 18)  # more than a deadline after the fast site's last step
    if kind == "paused":
        faults |= {"crashes": [], "hangs": [{"worker": 2, "start": 2, "duration": 18}]}
    plan = replace(written_plan(RECOMMENDED, (1, 1 / 8), **faults), deadline_s=6)
    places = 2 * plan.data_plan(Marks.batch_size).batching.examples
    trial = Trial(plan, Marks(places))
    result = trial.run(marking(plan.method))
    assert not trial.failure and not missing_marks(torch.stack([*result.averaged.values()]))
    fast = [step for step in trial.programs.steps if step.worker == 0]
    assert any(step.at_s > 20 for step in fast)
    early = {place for step in fast if 4 < step.at_s < 20 for place in step.places}
    assert all(early.isdisjoint(step.places) for step in trial.programs.steps if step.at_s > 20)


def test_no_run_succeeds_silently_without_the_examples_of_a_lost_first_host() -> None:
    for seed in range(3):
        check_marks(lost_host_plan(RECOMMENDED, seed), limits_repeats=False)


@pytest.mark.parametrize("is_restarted", [True, False])
@pytest.mark.parametrize("system", [RECOMMENDED, "gasloc"])
def test_a_site_that_has_ended_without_the_first_host_trains_the_rest(
    system: str, is_restarted: bool
) -> None:
    lost = {"start": 2.2, "return_after": 60, "loses_disk": True}
    crashes = [lost | {"worker": 0}]
    if system == RECOMMENDED:
        crashes.append(lost | {"worker": 2})
    if is_restarted:
        crashes.append({"worker": 1, "start": 62, "return_after": 1})
    away = {"start": 2.2, "duration": 60, "loses_store": True}
    plan = written_plan(system, (1, 1), crashes=crashes, coordinator_restarts=[away])
    counts = check_marks(plan, limits_repeats=False).counts
    assert counts["has all examples"] and not counts["exits with 3"]


def test_the_last_steps_of_a_lost_site_are_trained_without_waiting_for_it() -> None:
    pause = {"worker": 1, "start": 5.7, "duration": 4}  # so that the other site ends first
    plan = written_plan(RECOMMENDED, (1, 1), hangs=[pause], crashes=[{"worker": 1, "start": 9}])
    trial = Trial(plan, Marks(2 * plan.data_plan(Marks.batch_size).batching.examples))
    result = trial.run(marking(plan.method))
    assert not missing_marks(torch.stack([*result.averaged.values()]))
    assert trial.resumes_s()[0] < 40


def test_a_merge_that_is_lost_with_a_syncers_disk_is_trained_again() -> None:
    assert not check_marks(random_plan(RECOMMENDED, 928)).counts[SAYS_SO]


@pytest.mark.parametrize(("pause_s", "is_hub"), [(3, False), (3, True), (40, False)])
def test_a_lost_merge_is_trained_again_if_only_a_paused_site_has_it(
    pause_s: float, is_hub: bool
) -> None:
    plan = written_plan(
        RECOMMENDED,
        (1, 1),
        outages=[{"worker": 0, "start": 1.2, "duration": 3}],
        hangs=[{"worker": 1, "start": 4, "duration": pause_s}],
        crashes=[{"worker": 2, "start": 4.1, "return_after": 0.3, "loses_disk": True}],
        coordinator_restarts=[{"start": 4.1, "duration": 0.3}] * is_hub,
    )
    assert not check_marks(replace(plan, rounds=10)).counts[SAYS_SO]


@pytest.mark.parametrize("seed", [15, 28, 45])
def test_a_new_syncer_merges_only_once_it_knows_what_a_paused_site_has(seed: int) -> None:
    plan = paused_holder_plan(RECOMMENDED, seed)
    assert check_marks(plan, limits_repeats=False).counts["has all examples"]


@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "target"), FAULTS)
def test_a_fault_in_the_last_rounds_leaves_a_good_model_and_a_true_exit_code(
    kind: str, target: str
) -> None:
    for fault in list(faults_of(kind, target))[20::110]:
        check_end(fault)


def test_the_syncer_hears_a_site_that_rejoins_with_fewer_steps() -> None:
    with patch.object(
        MergePolicy, "handle", autospec=True, side_effect=MergePolicy.handle
    ) as handle:
        check_end(Fault("outage", "fast", 1.2, 11.56))  # its last report arrives after its eviction
    events = [call.args[1] for call in handle.call_args_list]
    steps = [event.step for event in events if isinstance(event, Report) and event.sender == 0]
    assert steps != sorted(steps)


def test_answers_from_before_a_syncers_pause_get_no_momentum() -> None:
    check_end(Fault("pause", "syncer", 1.2, 5.56))


@pytest.mark.parametrize("end_s", [3.3, 4.040001, 4.290001])
def test_steps_that_have_missed_much_of_a_short_run_are_trained_again(end_s: float) -> None:
    assert not check_end(Fault("outage", "slow", 1.2, end_s)).counts[SAYS_SO]


def test_no_site_merges_alone_after_another_has_given_up() -> None:
    assert not check_end(Fault("outage", "syncer", 1.2, 19.58)).counts[SAYS_SO]


def test_the_examples_of_a_site_that_dies_after_ending_without_a_merge_are_trained() -> None:
    faults = hub_outage(2, 30)
    faults["crashes"].append({"worker": 0, "start": 10})
    assert check_marks(written_plan(RECOMMENDED, (1, 1 / 3), **faults)).counts["has all examples"]


def test_slow_sites_tell_a_new_coordinator_what_a_killed_fast_one_had_merged() -> None:
    (repeated,) = check_marks(random_plan(RECOMMENDED, 174)).ratios["merge intervals repeated"]
    assert 0 < repeated <= 1.5


def test_a_grant_that_never_arrives_is_trained_without_the_coordinator() -> None:
    assert not check_marks(random_plan(RECOMMENDED, 386)).counts[SAYS_SO]


@pytest.mark.parametrize("worker", range(3))  # one of them has no partner in its last round
def test_a_drained_site_takes_no_examples_with_it_in_gossip(worker: int) -> None:
    plan = written_plan("factored_gossip", (1, 1, 1), leaves=[{"worker": worker, "start": 1.5}])
    assert not check_marks(plan).counts[SAYS_SO]


def test_the_last_round_of_a_gossip_site_that_misses_the_final_average_is_trained_again() -> None:
    crash = {"worker": 1, "start": 18.2}  # just after its last round, in which it has no partner
    counts = check_marks(written_plan("factored_gossip", (1, 1 / 3, 1), crashes=[crash])).counts
    assert counts["has all examples"] and not counts["exits with 3"]


@pytest.mark.parametrize("wild_step", [21, 46])  # of 48
@pytest.mark.parametrize("system", [RECOMMENDED, "diloco"])
def test_the_examples_of_a_dropped_update_are_trained_again(system: str, wild_step: int) -> None:
    plan = written_plan(system, (1, 1), crashes=[{"worker": 0, "start": 1000}])  # for checkpoints
    counts = check_marks(replace(plan, wild_step=wild_step)).counts
    assert counts["drops an update"] and counts["has all examples"] and not counts["exits with 3"]


def test_a_run_fails_if_its_last_update_is_dropped_while_the_coordinator_is_away() -> None:
    counts = check_marks(mixed_plan("gasloc", 11)).counts
    assert counts["drops an update"] and counts["exits with 3"] and not counts["has all examples"]


@pytest.mark.parametrize("system", [RECOMMENDED, "diloco"])
def test_a_broken_example_is_tried_at_two_sites_and_not_counted(system: str) -> None:
    plan = replace(written_plan(system, (1, 1)), broken_place=40)
    trial = Trial(plan, Marks(94, broken_place=plan.broken_place))
    with noticed("examples_rejected"):
        weights = torch.stack([*trial.run(marking(plan.method)).averaged.values()])
    assert sorted(step.worker for step in trial.programs.steps if 40 in step.places) == [0, 1]
    assert 40 in missing_marks(weights) and weights.min() > 0.9 and not trial.failure
    assert {*missing_marks(weights)} <= trial.programs.rejected
    assert trial.programs.num_missing == len(trial.programs.rejected) <= 4 * Marks.batch_size


def surplus_of_marks(plan: Plan) -> float:
    """Return by how many steps the deepest mark exceeds its example's steps, in equal shares."""
    trial = Trial(plan, Marks(2 * plan.data_plan(Marks.batch_size).batching.examples))
    training = marking(plan.method)
    weights = torch.stack([*trial.run(training).averaged.values()])
    assert not missing_marks(weights)
    steps = torch.tensor([place for step in trial.programs.steps for place in step.places])
    depths = (1 - weights) / training.learning_rate * len(plan.speeds)
    return float((depths - steps.bincount()).max())


@pytest.mark.parametrize("codec", ["auto", "none"])
def test_a_checkpoints_steps_that_were_merged_before_a_crash_are_applied_once(codec: str) -> None:
    plan = written_plan(RECOMMENDED, (1,), crashes=[{"worker": 0, "start": 2.9, "return_after": 1}])
    method = plan.method.model_copy(update={"codec": codec, "codec_down": codec})
    assert surplus_of_marks(replace(plan, method=method)) < 0.2


def test_an_answer_that_a_crashed_syncer_has_merged_is_applied_once() -> None:
    plan = written_plan(
        RECOMMENDED,
        (1, 1),
        outages=[{"worker": 1, "start": 2.565, "duration": 1}],  # it misses only the update
        crashes=[{"worker": 2, "start": 2.6, "return_after": 1, "loses_disk": True}],
    )
    method = plan.method.model_copy(update={"codec": "none", "codec_down": "none"})
    assert surplus_of_marks(replace(plan, method=method)) < 0.5


def test_gasloc_shares_a_stragglers_examples_so_that_no_site_waits() -> None:
    speeds = (1, 0.5, 0.5)
    plan = Plan(0, GASLoC(inner_steps=8, local_steps="by_speed"), 12, speeds, Faults(), 0.001, 60)
    places = 2 * plan.data_plan(Marks.batch_size).batching.examples
    trial = Trial(plan, Marks(places))
    trial.run(marking(plan.method))
    steps = trial.programs.steps
    assert sorted(place for step in steps for place in step.places) == [*range(places)]
    busy_s = sum(STEP_S / speeds[step.worker] for step in steps)
    # With all skipped examples the fast site takes twice as long as the others: 2/3.
    assert busy_s / (len(speeds) * steps[-1].at_s) > 0.9


def test_the_rules_find_steps_that_count_too_early_or_too_late() -> None:
    plan = written_plan(RECOMMENDED, (1, 1), crashes=[{"worker": 1, "start": 3.7}])
    check_marks(plan)
    settle, next_claim = Account.settle, Account.next_claim

    def too_early(own, wish=None):
        return replace(next_claim(own, wish), merged=own.claim.merged + own.claim.held)

    def too_late(own, steps, **how):
        return settle(own, steps - 8, **how)

    for name, defect, found in (
        ("next_claim", too_early, "without a word"),
        ("settle", too_late, "intervals repeated"),
    ):
        with patch.object(Account, name, defect), pytest.raises(InvariantViolated, match=found):
            check_marks(plan)


def test_an_outage_spoils_no_language_model_unless_its_merge_overshoots(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plan = replace(
        random_plan(RECOMMENDED, 0, 5, 30), speeds=(1, 1), faults=Faults(**hub_outage(5, 22))
    )
    assert len(check_losses(plan).ratios) == 2
    step = IntervalRule.step

    def overshoot(rule, occasion):
        if occasion.kind == MergeKind.OVERDUE:
            return replace(step(rule, occasion), coefficients=Coefficients(3.0))
        return step(rule, occasion)

    monkeypatch.setattr(IntervalRule, "step", overshoot)
    with pytest.raises(InvariantViolated, match="after a return"):
        check_losses(plan)
