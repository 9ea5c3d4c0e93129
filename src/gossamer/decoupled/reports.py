"""A syncer must know which learners are training, and how fast, before it requests anything.

`Reports` tracks this from the learners' progress reports. It also awaits the requests that are
made one at a time: the pulls of the paper's rule, and those for weights that the syncer has lost.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from gossamer.decoupled.letters import LetterContext, next_doublings
from gossamer.decoupled.messages import (
    Message,
    Report,
    RestoreRequest,
    read,
    send,
)
from gossamer.decoupled.rule import MergeRule

# Takes a learner's newest answer, if one has come.
type Reader[M] = Callable[[int], Awaitable[M | None]]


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
        in_step: learners wait for a request's result.
        due_steps: tau, steps from a request to the arrival of its result.
        meanwhile: is called before each wait.
        saved: what `saved` returned after the last merge; empty if that is out of date.
        tells_speedup: see `MergeRule`.

    Attributes:
        connected: the learners, as of the last `collect`.
        steps, step_s: by learner, its steps and their duration, as last reported.
        sync_s: the time of the last request's answer, and as much again for the result.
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
        self._meanwhile = meanwhile
        self.connected: tuple[int, ...] = tuple(saved.get("connected", ()))
        self.steps: dict[int, int] = dict(saved.get("steps", ()))
        self.step_s: dict[int, float] = dict(saved.get("step_s", ()))
        self.sync_s: float = saved.get("sync_s", 0.0)
        self._news: int = saved.get("news", 0)
        self._doublings: int = saved.get("doublings", 0)  # of the deadline, for the first answer
        self._restore_step: int = saved.get("restore_step", -1)  # of the last such request
        # By fragment: when its update was last sent, and how often that was a repetition.
        self._sent: dict[int, tuple[float, int]] = {p: (s, n) for p, s, n in saved.get("told", ())}

    @classmethod
    def of_rule(
        cls,
        ctx: LetterContext,
        rule: MergeRule,
        saved: Mapping[str, Any],
        meanwhile: Callable[[], Awaitable[None]],
    ) -> Reports:
        """Return the reports of a syncer that follows `rule`."""
        return cls(
            ctx,
            minimum=rule.quorum,
            in_step=rule.in_step,
            due_steps=rule.due_steps or 0,
            meanwhile=meanwhile,
            saved=saved,
            tells_speedup=rule.tells_speedup,
        )

    def saved(self) -> dict[str, Any]:
        """Return this object's state as plain values for a checkpoint; call it between requests."""
        return {
            "connected": list(self.connected),
            "steps": [list(item) for item in self.steps.items()],
            "step_s": [list(item) for item in self.step_s.items()],
            "sync_s": self.sync_s,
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
            if now_s - sent_s < self.sync_s * len(self.connected) * 2**repetitions:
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
        speeds = [1 / max(1e-9, self.step_s[learner]) for learner in learners] or [1.0]
        return round(100 * sum(speeds) / max(speeds))

    def slowest_step_s(self) -> float:
        """Return the duration of the slowest learner's step; 0 if none is known."""
        return max((self.step_s.get(m, 0.0) for m in self.connected), default=0.0)

    def collect(self) -> list[Joined | Left | Report]:
        """Return the learners' progress reports, joins and exits since the last call."""
        before = self.connected
        self.connected = self._ctx.connected()
        events: list[Joined | Left | Report] = [Left(m) for m in before if m not in self.connected]
        for learner in self.connected:
            if learner not in before:
                self.steps.pop(learner, None)
                events.append(Joined(learner))
            if report := read(self._ctx, Report, learner):
                self.steps[learner] = report.step
                self.step_s[learner] = report.step_ns / 1e9
                events.append(report)
        return events

    async def listen(self, timeout_s: float | None) -> bool:
        """Do what others wait for, and then `wait`."""
        await self._meanwhile()
        return await self.wait(timeout_s)

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for a message, or for a worker to join or leave; return False after a timeout."""
        before = self._news
        self._news = await self._ctx.mail(self._news, timeout_s)
        return self._news > before

    def needed(self) -> int:
        """Return how many learners make a quorum now."""
        return max(1, min(self._minimum, len(self.connected)))

    async def restore[M: Message](
        self, learner: int, request: RestoreRequest, answer: Reader[M]
    ) -> list[M]:
        """Request a learner's copy of a fragment's global weights, and wait for the reply.

        Return a list of the replies in time. If that learner is lost, another is asked.
        """
        # Fragments are pulled at one step and close in any order, but only newer steps count.
        self._restore_step = max(request.step, self._restore_step + 1)
        request = replace(request, step=self._restore_step)
        return await self.ask((learner,), request, answer)

    async def ask[M: Message](
        self, learners: Iterable[int], request: Message, answer: Reader[M]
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
            due_s = self._due_steps * self.slowest_step_s()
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
                    self.sync_s = 2 * (ctx.now() - began_s)  # as long again for the result
            connected = ctx.connected()
            there = [m for m in asked if m in answers or m in connected]
            others = [m for m in connected if m in self.steps and m not in asked]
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
            await self.listen(left_s)
        if answers or there:
            took_s = self.sync_s / 2 if answers else None
            self._doublings = next_doublings(self._doublings, took_s, ctx.deadline)
        return [answers[learner] for learner in sorted(answers)]

    def _timeout_s(self, num_answers: int, needed: int, due_s: float) -> float:
        """Return the timeout for one more answer, in seconds since the request was sent."""
        if not num_answers:
            return self._ctx.deadline * float(2**self._doublings)
        if num_answers < needed:
            return max(due_s, self._ctx.deadline)
        return due_s
