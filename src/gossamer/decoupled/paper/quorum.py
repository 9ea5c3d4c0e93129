"""A merge should include many workers without being late, so its wait has a quorum and a limit.

A request waits for K contributors, however long that takes. Then it waits for more as long as this
delays nothing. The result is due `due_steps` steps after the request. The time that is not needed
to compute and send it, times a safety factor, is the grace window.

    slack = due_steps * step - (quorum + sync)        grace = safety * slack, 0 where slack < 0

where `quorum` is the time that the first K took. Each report renews the estimates, and so the
window. `Quorum` is given the time and never waits; `gather` is the loop around it that does. With
these, `Requests` waits for a quorum of reports, and for the answers to the syncer's pull.

Source: Decoupled DiLoCo (arXiv:2604.21428), its minimum quorum and its adaptive grace window; the
safety factor is below 1 there and not published.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Message, PaperPull, Report
from gossamer.decoupled.reports import Joined, Left, Reader, Reports
from gossamer.errors import ConfigError, check

SAFETY = 0.9


@dataclass(frozen=True, slots=True)
class Estimate:
    """The times that the grace window is computed from, in seconds.

    Args:
        step_s: one step of those who wait for the result; of the slowest, to be safe.
        sync_s: seconds from the closing of the request until they have the result.
    """

    step_s: float
    sync_s: float


class QuorumEvent(NamedTuple):
    """An event in the wait for a quorum: a worker is ready, has left, or has joined."""

    kind: Literal["ready", "left", "joined"]
    contributor: int


class Quorum:
    """The state of one wait for workers: first for a minimum number, then briefly for more.

    The extra wait, the grace window, uses the time left until the result is due.

    Args:
        requested_s: when it was made.
        minimum: K, contributors that it does not close without; at least 1.
        expected: contributors known at the start; the request closes early when all have reported.
        due_steps: tau, steps after the request by which the result is due; 0: no grace at all.
        estimate: used until a report brings a newer one.
        safety: gamma in [0, 1); 0: no grace.

    Raises `ConfigError` for a minimum below 1, negative steps, or a safety factor out of range.
    """

    def __init__(
        self,
        *,
        requested_s: float,
        minimum: int,
        expected: Iterable[int],
        due_steps: int,
        estimate: Estimate,
        safety: float = SAFETY,
    ) -> None:
        if minimum < 1 or due_steps < 0 or not 0 <= safety < 1:
            raise ConfigError(
                "a quorum needs a minimum of 1 or more, due_steps of 0 or more and a safety factor "
                f"from 0 to below 1; got {minimum}, {due_steps} and {safety}"
            )
        self.requested_s = requested_s
        self.minimum = minimum
        self._due_steps = due_steps
        self._safety = safety
        self._estimate = estimate
        self._missing = dict.fromkeys(sorted(expected))
        self._found_nobody = not self._missing
        self._reported: dict[int, None] = {}  # in the order of their coming
        self.quorum_s: float | None = None  # when the K-th came
        self._closed_s: float | None = None  # when it was closed early
        self._newest_s = requested_s

    @property
    def contributors(self) -> tuple[int, ...]:
        """The sorted ids of the workers that have reported in time so far."""
        return tuple(sorted(self._reported))

    @property
    def missing(self) -> tuple[int, ...]:
        """Return the workers that may still contribute."""
        return tuple(self._missing)

    @property
    def is_unreachable(self) -> bool:
        """Return whether there are too few contributors for the minimum, unless others join."""
        return len(self._reported) + len(self._missing) < self.minimum

    @property
    def closes_s(self) -> float | None:
        """The time at which the wait ends by current estimates; None without a quorum yet."""
        if self._closed_s is not None or self.quorum_s is None:
            return self._closed_s
        estimate = self._estimate
        spent_s = self.quorum_s - self.requested_s
        slack_s = self._due_steps * estimate.step_s - (spent_s + estimate.sync_s)
        return self.quorum_s + self._safety * max(0.0, slack_s)

    def is_closed(self, now_s: float) -> bool:
        """Return whether the wait for workers has ended by the time `now_s`."""
        closes_s = self.closes_s
        return closes_s is not None and closes_s <= now_s

    def report(self, contributor: int, at_s: float, estimate: Estimate | None = None) -> bool:
        """Record that a worker is ready; return whether this is its first report, and in time.

        The grace window is recomputed with `estimate`. If it has then passed, the wait ends now.
        """
        if not self._is_open(at_s) or contributor in self._reported:
            return False
        self._missing.pop(contributor, None)
        self._reported[contributor] = None
        if self.quorum_s is None and len(self._reported) >= self.minimum:
            self.quorum_s = at_s
        self._renew(at_s, estimate)
        return True

    def leave(self, contributor: int, at_s: float) -> None:
        """Stop waiting for a lost worker. An answer that it has sent counts towards the quorum."""
        if self._is_open(at_s):
            self._missing.pop(contributor, None)
            self._renew(at_s, None)

    def join(self, contributor: int, at_s: float) -> None:
        """Note that a contributor has joined; a report of it counts until the request closes.

        The request waits for it only if there are too few others, as at the start of a run.
        """
        is_needed = self._found_nobody or self.is_unreachable
        if self._is_open(at_s) and is_needed and contributor not in self._reported:
            self._missing = dict.fromkeys(sorted([*self._missing, contributor]))

    def lower(self, minimum: int, at_s: float) -> None:
        """Reduce the number of workers needed for the quorum to `minimum`, unless it is lower."""
        if self._is_open(at_s) and 1 <= minimum < self.minimum:
            self.minimum = minimum
            if self.quorum_s is None and len(self._reported) >= minimum:
                self.quorum_s = at_s
            self._renew(at_s, None)

    def take(self, event: QuorumEvent, at_s: float, estimate: Estimate | None = None) -> None:
        """Apply an event to the quorum, by calling `report`, `leave` or `join`."""
        if event.kind == "ready":
            self.report(event.contributor, at_s, estimate)
        elif event.kind == "left":
            self.leave(event.contributor, at_s)
        else:
            self.join(event.contributor, at_s)

    def _is_open(self, at_s: float) -> bool:
        check(at_s >= self._newest_s, "the time of a quorum's events does not go backwards")
        self._newest_s = at_s
        return not self.is_closed(at_s)

    def _renew(self, at_s: float, estimate: Estimate | None) -> None:
        self._estimate = estimate or self._estimate
        if self.quorum_s is None:
            return
        closes_s = self.closes_s
        assert closes_s is not None
        if not self._missing or closes_s < at_s:
            self._closed_s = at_s


async def gather(
    quorum: Quorum,
    next_event: Callable[[float | None], Awaitable[QuorumEvent | None]],
    now: Callable[[], float],
    estimate: Callable[[], Estimate],
) -> tuple[int, ...]:
    """Apply events to `quorum` until it closes, and return the contributors that were in time.

    Args:
        next_event: waits for the next event, at most the given number of seconds (None: without
            limit), and returns it; None if there was none.
        now: seconds.
        estimate: the newest estimate, asked for after each event.
    """
    while not quorum.is_closed(now()):
        closes_s = quorum.closes_s
        event = await next_event(None if closes_s is None else closes_s - now())
        if event is not None:
            quorum.take(event, now(), estimate())
        elif closes_s is not None:
            break  # the window is over, even if rounding makes the time left positive
    return quorum.contributors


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

        learners = await gather(request, next_event, ctx.now, self.estimate)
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
