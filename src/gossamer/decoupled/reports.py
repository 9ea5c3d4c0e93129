"""A syncer must know which learners are training, and how fast, before it requests anything.

`Reports` tracks this from the learners' progress reports. It also makes the requests that are
awaited one at a time: the pulls of the paper's protocol, and requests for weights that the syncer
has lost.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from gossamer.codec.partial import PartialFormat
from gossamer.decoupled import quorum
from gossamer.decoupled.letters import LetterContext, next_doublings
from gossamer.decoupled.merging.outer_step import Occasion
from gossamer.decoupled.messages import (
    Answer,
    Message,
    PaperPull,
    Report,
    RestoreRequest,
    read,
    send,
)
from gossamer.decoupled.quorum import Estimate, Quorum, QuorumEvent
from gossamer.mixing.fragments import Fragment

# Takes a learner's newest answer, if one has come.
type _Reader[M] = Callable[[int], Awaitable[M | None]]


class Pulled(NamedTuple):
    """The input of one merge: the learners asked for a fragment at a step, and their answers."""

    part: Fragment
    step: int
    learners: tuple[int, ...]
    answers: list[Answer]
    occasion: Occasion = Occasion()
    form: PartialFormat | None = None  # of partial answers


class Joined(NamedTuple):
    """Event: a new process of a learner has connected."""

    learner: int


class Left(NamedTuple):
    """Event: a learner has ended, or is lost."""

    learner: int


def warn_of_restoring(ctx: LetterContext, learner: int) -> None:
    """Warn once that a syncer has restored its weights from a worker."""
    ctx.warn_once(
        "restored",
        f"syncer {ctx.worker - ctx.num_workers} has no checkpoint of the run's latest merges: it "
        f"starts again from the weights of worker {learner}, with an outer momentum of zero. "
        f"Merges that have not reached that worker are lost",
    )


class Reports:
    """A syncer's view of its learners' presence and speed, and its blocking requests to them.

    Args:
        minimum: K, learners to wait for; as many as there are where they are fewer.
        in_step: a learner has reported for step t once it has done t steps. Otherwise any report
            that comes while the request is open counts, as a slower learner would never reach step
            t in time. A request is then made when the one before has closed, and at least one step
            of the fastest learner after that was made.
        due_steps: tau, steps from a request to the arrival of its result.
        meanwhile: is called before each wait.
        saved: what `saved` returned after the last merge; empty if that is out of date.
        tells_speedup: see `MergeRule`.
    """

    def __init__(
        self,
        ctx: LetterContext,
        *,
        minimum: int,
        in_step: bool,
        due_steps: int,
        meanwhile: Callable[[], Awaitable[None]],
        saved: Mapping[str, Any],
        tells_speedup: bool = False,
    ) -> None:
        self._tells_speedup = tells_speedup
        self._ctx = ctx
        self._minimum = minimum
        self._in_step = in_step
        self._due_steps = due_steps
        self.meanwhile = meanwhile
        self._connected: tuple[int, ...] = tuple(saved.get("connected", ()))
        self._steps: dict[int, int] = dict(saved.get("steps", ()))  # by learner: as last reported
        self._step_s: dict[int, float] = dict(saved.get("step_s", ()))
        self._counted: dict[int, int] = {}  # by learner: steps done when the request was made
        self._requested_s: float | None = saved.get("requested_s")
        self._sync_s: float = saved.get("sync_s", 0.0)
        self._news: int = saved.get("news", 0)
        self._doublings: int = saved.get("doublings", 0)  # of the deadline, for the first answer
        self._restore_step: int = saved.get("restore_step", -1)  # of the last such request
        # By fragment: when its update was last sent, and how often that was a repetition.
        self._sent: dict[int, tuple[float, int]] = {p: (s, n) for p, s, n in saved.get("told", ())}

    def saved(self) -> dict[str, Any]:
        """Return this object's state as plain values for a checkpoint; call it between requests."""
        return {
            "connected": list(self._connected),
            "steps": [list(item) for item in self._steps.items()],
            "step_s": [list(item) for item in self._step_s.items()],
            "requested_s": self._requested_s,
            "sync_s": self._sync_s,
            "news": self._news,
            "doublings": self._doublings,
            "restore_step": self._restore_step,
            "told": [[part, *told] for part, told in self._sent.items()],
        }

    def may_send_update(self, part: int, *, repeats: bool) -> bool:
        """Return whether a fragment's update may be sent now; if so, record the time of sending.

        A new message replaces one that is still being sent. So an update that learners lack is
        repeated only after it has had time to reach all of them, and each repetition doubles that
        time.

        Args:
            repeats: nothing was merged, and a learner has answered without the last update.
        """
        now_s = self._ctx.now()
        repetitions = 0
        if repeats and part in self._sent:
            sent_s, repetitions = self._sent[part]
            if now_s - sent_s < self._sync_s * len(self._connected) * 2**repetitions:
                return False
            repetitions = next_doublings(repetitions, None, self._ctx.deadline)
        self._sent[part] = (now_s, repetitions)
        return True

    def speedup_percent(self, learners: Iterable[int]) -> int | None:
        """Return these learners' total throughput in percent of the fastest one's.

        Return None if the run does not send this throughput ratio for learning-rate scaling.
        """
        if not self._tells_speedup:
            return None
        speeds = [1 / max(1e-9, self._step_s[learner]) for learner in learners] or [1.0]
        return round(100 * sum(speeds) / max(speeds))

    def estimate(self) -> Estimate:
        """Return the slowest learner's step time and the duration of the last exchange."""
        step_s = max((self._step_s.get(m, 0.0) for m in self._connected), default=0.0)
        return Estimate(step_s, self._sync_s)

    def warn_if_ahead(self, step: int, steps_per_round: int) -> None:
        """Warn once if merges wait for learners that are all a round or more before `step`."""
        ctx = self._ctx
        leading = max((self._steps.get(m, step) for m in self._connected), default=step)
        if step - leading >= steps_per_round:
            ctx.warn_once(
                "ahead",
                f"syncer {ctx.worker - ctx.num_workers} is at step {step} and its workers at step "
                f"{leading}, as after a resume from older checkpoints. It merges nothing until "
                f"they catch up, so each trains alone. More frequent checkpoints shorten this",
            )

    def collect(self) -> list[Joined | Left | Report]:
        """Return the learners' progress reports, joins and exits since the last call."""
        before = self._connected
        self._connected = self._ctx.connected()
        events: list[Joined | Left | Report] = [Left(m) for m in before if m not in self._connected]
        for learner in self._connected:
            if learner not in before:
                self._counted.pop(learner, None)
                self._steps.pop(learner, None)
                events.append(Joined(learner))
            if report := read(self._ctx, Report, learner):
                self._steps[learner] = report.step
                self._step_s[learner] = report.step_ns / 1e9
                events.append(report)
        return events

    def _has_reported(self, learner: int, step: int) -> bool:
        done = self._steps.get(learner, 0)
        if self._in_step:
            return done >= step
        return done > self._counted.get(learner, 0)

    async def gather(self, step: int, *, grace: float) -> tuple[int, ...]:
        """Wait for a quorum of learners to report for `step`, then briefly for more; return them.

        Args:
            step: t, counted from 1.
            grace: share of the slack to wait for those beyond the quorum.
        """
        ctx = self._ctx
        if not self._in_step:
            await self._pace()
        self.collect()
        self._counted = dict(self._steps)
        self._requested_s = ctx.now()
        request = Quorum(
            requested_s=ctx.now(),
            minimum=self._needed(),
            expected=self._connected,
            due_steps=self._due_steps,
            estimate=self.estimate(),
            safety=grace,
        )
        ready = (m for m in self._connected if self._has_reported(m, step))
        events = deque(QuorumEvent("ready", learner) for learner in ready)

        async def next_event(timeout_s: float | None) -> QuorumEvent | None:
            until_s = None if timeout_s is None else ctx.now() + timeout_s
            while True:
                while events:
                    event = events.popleft()
                    request.lower(self._needed(), ctx.now())
                    if event.kind != "ready" or self._has_reported(event.contributor, step):
                        return event
                left_s = None if until_s is None else until_s - ctx.now()
                if not await self._listen(left_s):
                    return None
                events.extend(map(_quorum_event, self.collect()))

        learners = await quorum.gather(request, next_event, ctx.now, self.estimate)
        return tuple(learner for learner in learners if learner in self._connected)

    async def _pace(self) -> None:
        """Sleep until the fastest learner's step time has passed since the previous request."""
        ctx = self._ctx
        # One that has just joined may be long in its first step.
        known_s = [self._step_s[m] for m in self._connected if m in self._step_s]
        step_s = min(known_s, default=0.0)
        until_s = ctx.now() if self._requested_s is None else self._requested_s + step_s
        while (left_s := until_s - ctx.now()) > 0:
            await self._listen(left_s)

    async def _listen(self, timeout_s: float | None) -> bool:
        await self.meanwhile()
        return await self.wait(timeout_s)

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for a message, or for a worker to join or leave; return False after a timeout."""
        before = self._news
        self._news = await self._ctx.mail(self._news, timeout_s)
        return self._news > before

    def _needed(self) -> int:
        return max(1, min(self._minimum, len(self._connected)))

    async def restore[M: Message](
        self, learner: int, request: RestoreRequest, answer: _Reader[M]
    ) -> list[M]:
        """Request a learner's copy of a fragment's global weights, and wait for the reply.

        Return a list of the replies in time. If that learner is lost, another is asked.
        """
        # Fragments are pulled at one step and close in any order, but only newer steps count.
        self._restore_step = max(request.step, self._restore_step + 1)
        request = replace(request, step=self._restore_step)
        return await self._ask((learner,), request, answer)

    async def pull[M: Message](
        self, learners: Iterable[int], step: int, part: int, answer: _Reader[M]
    ) -> list[M]:
        """Request a fragment from learners, in the paper's protocol; return the answers in time."""
        speedup = self.speedup_percent(m for m in self._connected if m in self._steps)
        request = PaperPull(step=step, fragment=part, speedup_percent=speedup)
        return await self._ask(learners, request, answer)

    async def _ask[M: Message](
        self, learners: Iterable[int], request: Message, answer: _Reader[M]
    ) -> list[M]:
        """Send learners a request, and return the answers that come in time, by learner.

        An answer is in time until the result is due. If fewer than K have come by then, or if
        learners wait for the result, it is in time until the deadline. If a learner that was asked
        is lost, another one is asked.

        Links may need longer than the deadline for a fragment. So each time that no learner
        answers although some are connected, the wait for the first answer is doubled.
        """
        ctx = self._ctx
        began_s = self._ctx.now()
        answers = dict[int, M]()
        if self._in_step:
            due_s = ctx.deadline
        else:
            due_s = self._due_steps * self.estimate().step_s
        asked = list[int]()
        to_ask = list(learners)
        while True:
            for learner in to_ask:
                send(ctx, learner, request)
            asked += to_ask
            for learner in asked:
                message = await answer(learner)
                if message is not None and message.step == request.step:
                    answers[learner] = message
                    self._sync_s = 2 * (ctx.now() - began_s)  # as long again for the result
            connected = ctx.connected()
            there = [m for m in asked if m in answers or m in connected]
            others = [m for m in connected if m in self._steps and m not in asked]
            needed = min(self._minimum, len(connected))
            to_ask = others[: max(0, needed - len(there))]
            if to_ask:
                began_s = ctx.now()
                continue
            if len(answers) == len(there):
                break
            left_s = began_s + self._timeout_s(len(answers), needed, due_s) - ctx.now()
            if left_s <= 0:
                break
            await self._listen(left_s)
        if answers or there:
            took_s = self._sync_s / 2 if answers else None
            self._doublings = next_doublings(self._doublings, took_s, ctx.deadline)
        return [answers[learner] for learner in sorted(answers)]

    def _timeout_s(self, num_answers: int, needed: int, due_s: float) -> float:
        """Return the timeout for one more answer, in seconds since the request was sent."""
        if not num_answers:
            return self._ctx.deadline * float(2**self._doublings)
        if num_answers < needed:
            return max(due_s, self._ctx.deadline)
        return due_s


def _quorum_event(event: Joined | Left | Report) -> QuorumEvent:
    if isinstance(event, Report):
        return QuorumEvent("ready", event.sender)
    if isinstance(event, Joined):
        return QuorumEvent("joined", event.learner)
    return QuorumEvent("left", event.learner)
