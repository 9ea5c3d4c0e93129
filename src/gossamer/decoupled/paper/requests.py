"""The waits of the paper's syncer: for a quorum of reports, and for the answers to its pull."""

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Message, PaperPull, Report
from gossamer.decoupled.paper import quorum
from gossamer.decoupled.paper.quorum import Estimate, Quorum, QuorumEvent
from gossamer.decoupled.reports import Joined, Left, Reader, Reports


class Requests:
    """A syncer's requests to its learners, of which one is open at a time.

    Args:
        in_step: a learner has reported for step t once it has done t steps. Otherwise any report
            that comes while the request is open counts, as a slower learner would never reach step
            t in time. A request is then made when the one before has closed, and at least one step
            of the fastest learner after that was made.
        due_steps: tau, steps from a request to the arrival of its result.
        saved: what `saved` returned after the last merge; empty if that is out of date.
    """

    def __init__(
        self,
        ctx: LetterContext,
        reports: Reports,
        *,
        in_step: bool,
        due_steps: int,
        saved: Mapping[str, Any],
    ) -> None:
        self._ctx = ctx
        self._reports = reports
        self._in_step = in_step
        self._due_steps = due_steps
        self._counted: dict[int, int] = {}  # by learner: steps done when the request was made
        self._requested_s: float | None = saved.get("requested_s")

    def saved(self) -> dict[str, Any]:
        """Return the state for a checkpoint; call it between requests."""
        return {"requested_s": self._requested_s}

    def estimate(self) -> Estimate:
        """Return the slowest learner's step time and the duration of the last exchange."""
        return Estimate(self._reports.slowest_step_s(), self._reports.sync_s)

    async def gather(self, step: int, *, grace: float) -> tuple[int, ...]:
        """Wait for a quorum of learners to report for `step`, then briefly for more; return them.

        Args:
            step: t, counted from 1.
            grace: share of the slack to wait for those beyond the quorum.
        """
        ctx = self._ctx
        reports = self._reports
        if not self._in_step:
            await self._pace()
        reports.collect()
        self._counted = dict(reports.steps)
        self._requested_s = ctx.now()
        request = Quorum(
            requested_s=ctx.now(),
            minimum=reports.needed(),
            expected=reports.connected,
            due_steps=self._due_steps,
            estimate=self.estimate(),
            safety=grace,
        )
        ready = (m for m in reports.connected if self._has_reported(m, step))
        events = deque(QuorumEvent("ready", learner) for learner in ready)

        async def next_event(timeout_s: float | None) -> QuorumEvent | None:
            until_s = None if timeout_s is None else ctx.now() + timeout_s
            while True:
                while events:
                    event = events.popleft()
                    request.lower(reports.needed(), ctx.now())
                    if event.kind != "ready" or self._has_reported(event.contributor, step):
                        return event
                left_s = None if until_s is None else until_s - ctx.now()
                if not await reports.listen(left_s):
                    return None
                events.extend(map(self._quorum_event, reports.collect()))

        learners = await quorum.gather(request, next_event, ctx.now, self.estimate)
        return tuple(learner for learner in learners if learner in reports.connected)

    async def pull[M: Message](
        self, learners: Iterable[int], step: int, part: int, answer: Reader[M]
    ) -> list[M]:
        """Request a fragment from learners, and return the answers that come in time."""
        reports = self._reports
        speedup = reports.speedup_percent(m for m in reports.connected if m in reports.steps)
        request = PaperPull(step=step, fragment=part, speedup_percent=speedup)
        return await reports.ask(learners, request, answer)

    def warn_if_ahead(self, step: int, steps_per_round: int) -> None:
        """Warn once if merges wait for learners that are all a round or more before `step`."""
        ctx = self._ctx
        reports = self._reports
        leading = max((reports.steps.get(m, step) for m in reports.connected), default=step)
        if step - leading >= steps_per_round:
            ctx.warn_once(
                "ahead",
                f"syncer {ctx.worker - ctx.num_workers} is at step {step} and its workers at step "
                f"{leading}, as after a resume from older checkpoints. It merges nothing until "
                f"they catch up, so each trains alone. More frequent checkpoints shorten this",
            )

    def _has_reported(self, learner: int, step: int) -> bool:
        done = self._reports.steps.get(learner, 0)
        if self._in_step:
            return done >= step
        return done > self._counted.get(learner, 0)

    async def _pace(self) -> None:
        """Sleep until the fastest learner's step time has passed since the previous request."""
        ctx = self._ctx
        reports = self._reports
        # One that has just joined may be long in its first step.
        known_s = [reports.step_s[m] for m in reports.connected if m in reports.step_s]
        step_s = min(known_s, default=0.0)
        until_s = ctx.now() if self._requested_s is None else self._requested_s + step_s
        while (left_s := until_s - ctx.now()) > 0:
            await reports.listen(left_s)

    def _quorum_event(self, event: Joined | Left | Report) -> QuorumEvent:
        if isinstance(event, Report):
            return QuorumEvent("ready", event.sender)
        if isinstance(event, Joined):
            self._counted.pop(event.learner, None)  # a new process counts from zero
            return QuorumEvent("joined", event.learner)
        return QuorumEvent("left", event.learner)
