"""A syncer's grace window, by a clock and letters that are written down beforehand."""

import asyncio
from dataclasses import dataclass, field
from typing import Any

import pytest

from gossamer.decoupled.letters import NOTHING, Letter, next_doublings
from gossamer.decoupled.paper.quorum import Requests
from gossamer.decoupled.reports import Reports

STEP_S, TRAVEL_S, GRACE = 1.0, 0.3, 0.9


@dataclass
class Script:
    """As much of a context as a syncer's view of its learners needs; time passes in `mail`."""

    coming: list[tuple[float, str, Letter]] = field(default_factory=list)
    now_s: float = 0.0
    deadline: float = 100.0
    syncers: tuple[int, ...] = (2,)
    box: dict[tuple[int, str], Letter] = field(default_factory=dict)
    silent: tuple[int, ...] = ()
    ends: dict[int, float] = field(default_factory=dict)  # by learner: when it dies

    def now(self) -> float:
        return self.now_s

    def connected(self) -> tuple[int, ...]:
        return tuple(m for m in (0, 1) if self.now_s < self.ends.get(m, float("inf")))

    def post(self, dst: int, kind: str, payload: Any, *, step: int, **_: Any) -> None:
        """Learners answer pulls, after the way there and back."""
        if dst in self.silent:
            return
        answer = Letter(dst, step, (0, 1, 16), NOTHING)
        self.coming.append((self.now_s + TRAVEL_S, "fragment", answer))

    def poll(self, src: int, kind: str, part: int = 0) -> Letter | None:
        return self.box.pop((src, kind), None)

    async def answer(self, learner: int) -> Letter | None:
        return self.poll(learner, "fragment")

    async def meanwhile(self) -> None:
        """Do nothing: there are no other syncers."""

    async def mail(self, seen: int, timeout: float | None = None) -> int:
        self.coming.sort(key=lambda item: item[0])
        until_s = float("inf") if timeout is None else self.now_s + timeout
        if not self.coming or self.coming[0][0] > until_s:
            self.now_s = until_s
            return seen
        self.now_s, kind, letter = self.coming.pop(0)
        self.box[letter.src, kind] = letter
        return seen + 1


def requests_of(script: Any, saved: dict[str, Any], **rule: Any) -> Requests:
    reports = Reports(script, minimum=1, meanwhile=script.meanwhile, saved=saved, **rule)
    return Requests(script, reports, saved=saved, **rule)


def test_the_grace_window_leaves_time_for_the_result_s_way() -> None:
    """Learner 1 is silent, so a request closes when the window of learner 0's report is over."""
    script = Script()
    for step in range(1, 12):
        report = Letter(0, step, (round(STEP_S * 1e9),), NOTHING)
        script.coming.append((step * STEP_S, "report", report))
    requests = requests_of(script, {}, in_step=True, due_steps=4)

    async def closes_after(step: int) -> float:
        """Seconds from the report until the request of that step closes."""
        assert await requests.gather(step, grace=GRACE) == (0,)
        closed_s = script.now_s
        await requests.pull((0,), step, 0, script.answer)
        assert script.now_s - closed_s == pytest.approx(TRAVEL_S)
        return closed_s - step * STEP_S

    # Requests are made when the one before is done: so long before the report.
    first = asyncio.run(closes_after(1))
    assert first == pytest.approx(GRACE * (4 * STEP_S - 1.0))
    asked_s = script.now_s
    step = int(asked_s) + 2
    waited_s = step * STEP_S - asked_s
    # The answer took TRAVEL_S, and so will the result: as long again for the way to all.
    expected = GRACE * (4 * STEP_S - (waited_s + 2 * TRAVEL_S))
    assert asyncio.run(closes_after(step)) == pytest.approx(expected)


def test_a_learner_that_does_not_answer_is_no_sign_of_a_slow_network() -> None:
    """It is waited for until the result is due; the next merges have their grace all the same."""
    script = Script(silent=(1,))
    requests = requests_of(script, {}, in_step=True, due_steps=4)
    work = requests.pull((0, 1), 1, 0, script.answer)
    assert [letter.src for letter in asyncio.run(work)] == [0]
    assert script.now_s == script.deadline
    assert requests.estimate().sync_s == pytest.approx(2 * TRAVEL_S)


def test_another_learner_answers_in_place_of_one_that_dies() -> None:
    script = Script(silent=(0,), ends={0: 5.0})
    requests = requests_of(
        script, {"connected": [0, 1], "steps": [(0, 1), (1, 1)]}, in_step=False, due_steps=4
    )
    work = requests.pull((0,), 1, 0, script.answer)
    assert [letter.src for letter in asyncio.run(work)] == [1]


def test_requests_keep_their_distance_while_a_learner_has_not_reported() -> None:
    """Learner 1 has just joined, and is in its first step for long."""
    script = Script()
    for step in range(1, 9):
        report = Letter(0, step, (round(STEP_S * 1e9),), NOTHING)
        script.coming.append((step * STEP_S / 4, "report", report))
    requests = requests_of(script, {}, in_step=False, due_steps=0)

    async def two_requests() -> None:
        await requests.gather(1, grace=0.0)
        await requests.gather(2, grace=0.0)

    asyncio.run(two_requests())
    assert requests.saved()["requested_s"] == STEP_S


def test_a_wait_that_was_doubled_is_short_again_once_answers_are_quick() -> None:
    doublings = 0
    for _ in range(3):
        doublings = next_doublings(doublings, None, 10.0)
    assert doublings == 3
    assert next_doublings(doublings, 30.0, 10.0) == 3  # 40 s would leave too little
    assert next_doublings(doublings, 12.0, 10.0) == 2
    assert next_doublings(doublings, 1.0, 10.0) == 0
