"""A merge should include many workers without being late, so its wait has a quorum and a limit.

A request waits for K contributors, however long that takes. Then it waits for more as long as this
delays nothing. The result is due `due_steps` steps after the request. The time that is not needed
to compute and send it, times a safety factor, is the grace window.

    slack = due_steps * step - (quorum + sync)        grace = safety * slack, 0 where slack < 0

where `quorum` is the time that the first K took. Each report renews the estimates, and so the
window. `Quorum` is given the time and never waits; `gather` is the loop around it that does.

Source: Decoupled DiLoCo (arXiv:2604.21428), its minimum quorum and its adaptive grace window; the
safety factor is below 1 there and not published.
"""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple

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
