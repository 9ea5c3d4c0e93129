"""The merge policy alone: events in, actions out."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

import pytest

from gossamer.comm.mixing.fragments import Schedule
from gossamer.decoupled.default.merge_policy import (
    Action,
    AnswersRead,
    AnswersSeen,
    Behind,
    CaughtUp,
    MergePolicy,
    Postpone,
    Reason,
    Tick,
)
from gossamer.decoupled.merging.outer_step import MergeKind
from gossamer.decoupled.messages import LastMergeRequest, Report
from gossamer.decoupled.reports import Joined, Left
from gossamer.decoupled.rule import MergeRule

H, JITTER = 20, 3
RULE = MergeRule(
    schedule=Schedule(1, H),
    due_steps=None,
    quorum=1,
    grace=0,
    blend=0,
    in_step=False,
    beside=False,
    is_frequent=True,
)


@pytest.fixture
def policy() -> MergePolicy:
    policy = MergePolicy(RULE, [100], {}, (1, 1))
    for learner in range(2):
        policy.handle(Joined(learner))
    return policy


def report(policy: MergePolicy, step: int, intervals: Sequence[int] = (H, H)) -> Sequence[Action]:
    """Let a learner for each of the `intervals` report a step."""
    for m, interval in enumerate(intervals):
        policy.handle(Report(sender=m, step=step, step_ns=10**9, interval=interval, progress=0))
    return policy.handle(Tick([0]))


@pytest.mark.parametrize("intervals", [(3, 10), (10, 3)])
def test_the_longest_interval_wins(policy: MergePolicy, intervals: tuple[int, int]) -> None:
    pulls = [pull for step in range(1, H) for pull in report(policy, step, intervals)]
    assert [(pull.step, pull.learners) for pull in pulls] == [(10, (0, 1))]


@pytest.mark.parametrize(
    ("reporters", "begun", "waited", "reason"),
    [
        (1, [], H // 2, Reason.SILENT),
        (2, [], H // 2, Reason.NOT_BEGUN),
        (2, [1], 2 * H, Reason.UNFINISHED),
    ],
)
def test_a_pull_is_closed_with_its_reason(
    policy: MergePolicy, reporters: int, begun: list[int], waited: int, reason: Reason
) -> None:
    report(policy, step := H)
    while not (actions := policy.handle(AnswersSeen(0, begun, arrived=[0]))) and step < 9 * H:
        report(policy, step := step + 1, [H] * reporters)
    assert [close.missing for close in actions] == [{1: reason}]
    assert step == H + waited + JITTER + 1


@pytest.mark.parametrize("reporters", [1, 2])
@pytest.mark.parametrize(("busy_learner", "waited"), [(1, 80), (0, H // 2 + JITTER + 1)])
def test_a_pull_waits_longer_only_for_the_learner_whose_link_is_busy(
    policy: MergePolicy, busy_learner: int, waited: int, reporters: int
) -> None:
    seen = AnswersSeen(0, [], [0], stall_s=lambda m: 80.0 if m == busy_learner else 0.0)
    step = H
    report(policy, step)  # a step takes a second
    while not policy.handle(seen) and step < 9 * H:
        step += 1
        report(policy, step, [H] * reporters)
    assert step == H + waited


@pytest.mark.parametrize("has_left", [False, True])
def test_an_open_pull_does_not_await_a_learner_that_has_restarted(
    policy: MergePolicy, has_left: bool
) -> None:
    """The pull went to its previous process, so the new one reports, but will never answer."""
    (pull,) = report(policy, H)
    assert pull.learners == (0, 1)
    assert not policy.handle(AnswersSeen(0, [], arrived=[0]))
    if has_left:
        policy.handle(Left(1))
    policy.handle(Joined(1))
    report(policy, H + 1)
    (close,) = policy.handle(AnswersSeen(0, [], arrived=[0]))
    assert (close.step, close.learners, close.missing) == (H, (0,), {})


def test_the_ages_of_a_pull_are_stored_under_their_released_keys(policy: MergePolicy) -> None:
    report(policy, H)
    for age, arrived in ((1, [0]), (4, [0, 1])):
        report(policy, H + age)
        policy.handle(AnswersSeen(0, [], arrived))
    policy.handle(AnswersRead(0, {0: H, 1: H}, []))
    (stored,) = policy.saved()["exchanges"]
    assert [stored[key] for key in ("half_took", "most_took", "last_took", "took")] == [1, 4, 4, 4]
    restored = MergePolicy(RULE, [100], policy.saved(), (1, 1))
    assert restored.saved()["exchanges"] == [stored]


def test_a_last_merge_is_pulled_at_once(policy: MergePolicy) -> None:
    assert not report(policy, 5)
    policy.handle(LastMergeRequest(step=5, version=0))
    assert [pull.step for pull in policy.handle(Tick([0]))] == [6]
    (close,) = policy.handle(AnswersSeen(0, [], arrived=[0, 1]))
    assert close.reason == "all workers have answered"
    (occasion,) = policy.handle(AnswersRead(0, {0: 5, 1: 4}, []))
    assert (occasion.kind, occasion.steps) == (MergeKind.LAST, 5)


def test_a_last_answer_has_as_much_more_time_as_it_may_be_larger() -> None:
    policy = MergePolicy(RULE, [100], {}, (0.25, 1))
    policy.handle(LastMergeRequest(step=5, version=0))
    report(policy, step := H)
    while not policy.handle(AnswersSeen(0, [1], arrived=[0])) and step < 20 * H:
        report(policy, step := step + 1)
    assert step == H + 4 * 2 * H + JITTER + 1


@pytest.mark.parametrize("limits", [[(40, 150), (90, 300)], [(90, None), (40, 150)]])
def test_the_lowest_limits_on_the_outer_step_win(
    policy: MergePolicy, limits: list[tuple[int, int | None]]
) -> None:
    usual = Report(step=H, step_ns=10**9, interval=H, progress=0)
    for m, (rate, gain) in enumerate(limits):
        policy.handle(replace(usual, sender=m, rate_percent=rate, gain_percent_max=gain))
    assert policy.handle(Tick([0]))
    (occasion,) = policy.handle(AnswersRead(0, {0: H, 1: H}, []))
    assert (occasion.rate_percent, occasion.gain_percent_max) == (40, 150)


def open_pulls(policy: MergePolicy, steps: range, answer_steps: list[int]) -> int:
    """Return the pulls that are open in the end, if each learner answers after so many steps."""
    learners = range(len(answer_steps))
    for step in steps:
        for m in learners:
            policy.handle(Report(sender=m, step=step, step_ns=10**9, interval=3, progress=0))
        policy.handle(Tick(range(24)))
        for p, pulled in policy.open_fragments().items():
            arrived = [m for m in learners if step - pulled >= answer_steps[m]]
            if policy.handle(AnswersSeen(p, learners, arrived)):
                assert len(arrived) == len(learners)
                policy.handle(AnswersRead(p, dict.fromkeys(learners, 3), []))
        policy.handle(Tick(range(24)))
    return len(policy.open_fragments())


def of_24_fragments(size: int, width: float = 1) -> MergePolicy:
    rule = replace(RULE, schedule=Schedule(24, H), is_frequent=True)
    return MergePolicy(rule, [size] * 24, {}, (width, width))


def test_fewer_pulls_are_open_while_answers_queue_on_a_link() -> None:
    policy = of_24_fragments(100)
    assert open_pulls(policy, range(1, 20), [1, 1]) >= 24 / 3
    assert open_pulls(policy, range(20, 200), [5, 5]) == 2
    assert open_pulls(policy, range(200, 230), [1, 1]) >= 24 / 3


def test_the_number_of_open_pulls_follows_most_links_and_not_the_slowest() -> None:
    assert open_pulls(of_24_fragments(100), range(1, 100), [1, 1, 5]) >= 24 / 3
    assert open_pulls(of_24_fragments(100), range(1, 100), [1, 5]) == 2


@pytest.mark.parametrize(("width", "most"), [(1, 1 + 8), (4, 1 + 6)])
def test_a_large_models_open_pulls_are_bounded_by_their_bytes(width: float, most: int) -> None:
    """Beyond one fragment: a third of the values, or answers of half the weights' bytes."""
    policy = of_24_fragments(2**28, width)
    assert open_pulls(policy, range(1, 40), [2, 2]) == most


@pytest.mark.parametrize("is_back", [False, True])
def test_merges_go_on_without_a_learner_until_it_has_caught_up(policy, is_back: bool) -> None:
    report(policy, 1)
    policy.handle(Behind(1, 0))
    assert report(policy, H)
    if is_back:
        policy.handle(CaughtUp(1, 0))
    closes = policy.handle(AnswersSeen(0, [], arrived=[0]))
    assert [close.missing for close in closes] == ([] if is_back else [{1: Reason.BEHIND}])


def test_a_silent_learner_makes_no_merge_dense(policy: MergePolicy) -> None:
    report(policy, 1)
    for step in range(2, 2 * H):
        report(policy, step, [H])
    assert policy.reporting() == [0]
    assert not policy.needs_dense(0)


def test_a_postponed_pull_waits_unless_it_is_a_last_one(policy: MergePolicy) -> None:
    report(policy, 1)
    policy.handle(Postpone(0, seconds=2 * H))
    assert not report(policy, 2 * H)
    policy.handle(LastMergeRequest(sender=0, step=2, version=0))
    assert policy.handle(Tick([0]))


@pytest.mark.parametrize(("outdated", "missing"), [([1], [{1: Reason.BEHIND}]), ([], [])])
def test_an_outdated_answer_does_not_count_as_caught_up(
    policy: MergePolicy, outdated: list[int], missing: list[dict[int, Reason]]
) -> None:
    report(policy, H)
    policy.handle(Behind(1, 0))
    policy.handle(AnswersSeen(0, [], arrived=[0, 1]))
    policy.handle(AnswersRead(0, {0: H, 1: H}, [], outdated=outdated))
    assert report(policy, 2 * H)
    closes = policy.handle(AnswersSeen(0, [], arrived=[0]))
    assert [close.missing for close in closes] == missing


def intervals_with_joiner(policy: MergePolicy, merge_steps: int, wanted: int) -> list[int]:
    """Return the steps between pulls; a joiner fetches from the fourth to the seventh."""
    pulled: list[int] = []
    step = 0
    while len(pulled) < 8:
        step += 1
        for m in range(2):
            policy.handle(Report(sender=m, step=step, step_ns=10**9, interval=wanted, progress=0))
        if pulled and step == pulled[-1] + merge_steps:
            policy.handle(AnswersSeen(0, [], arrived=[0, 1]))
            policy.handle(AnswersRead(0, {0: merge_steps, 1: merge_steps}, []))
        pulled += [pull.step for pull in policy.handle(Tick([0], 4 <= len(pulled) < 7))]
    return [after - before for before, after in pairwise(pulled)]


def test_full_links_are_left_to_a_joiner_but_no_merge_gets_overdue(policy: MergePolicy) -> None:
    intervals = intervals_with_joiner(policy, merge_steps=H, wanted=3)
    assert intervals[:3] == [H] * 3
    assert all(before < after < 2 * before for before, after in pairwise(intervals[2:5]))
    assert intervals[5:] == [3 * H, H]


def test_a_joiner_delays_no_merge_on_links_with_room(policy: MergePolicy) -> None:
    assert intervals_with_joiner(policy, merge_steps=2, wanted=5) == [5] * 7
