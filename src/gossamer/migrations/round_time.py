"""The rule of GASLoC's `local_steps = "by_time"` up to 0.3.0, for its runs and `gasloc_first`.

All exchanges block. Both ends of a slow link take fewer steps, and the slowest links rest.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

LENGTHENING = 0.5  # of rounds, on average, by all that a worker with a slow link costs the others
_ROUNDING = 1e-3  # of an inner step: measured times are off by a few short messages


class WorkerTimes(Protocol):
    """A worker's times; see `gossamer.comm.news.Row`."""

    @property
    def step_s(self) -> float:
        """Seconds of an inner step."""

    @property
    def exchange_s(self) -> float:
        """Seconds of an exchange; 0 where not known."""

    @property
    def next_mix(self) -> float:
        """The first round in which it mixes again."""


def exchange_seconds(own_s: float, peer_s: float, seconds: float) -> float:
    """Return a worker's `exchange_s` after an exchange with a peer that took `seconds`.

    Both links can do that, so a larger number than this is replaced. A smaller one is raised
    half-way where the peer's link is known to be faster: then it was this worker's. Less than
    twice as fast says nothing: a link that serves two peers at a time has half for each.
    """
    if own_s == 0 or seconds < own_s:
        return seconds
    return (own_s + seconds) / 2 if 0 < peer_s < seconds / 2 else own_s


@dataclass(frozen=True)
class RoundTime:
    """The time that a round may take, and what follows from it for workers with slow links.

    A round has T seconds: `budget` times what the fastest worker needs to train H steps, or what
    the worker with the shortest round needs, where that is more. Training takes no longer than the
    fastest worker's H steps; an exchange has the rest, and what it needs beyond that comes off the
    steps.

    Args:
        most: H, the steps of a worker that nothing holds up.
        budget: the method's `round_budget`, at least 1.
    """

    most: int
    budget: float

    def seconds(self, rows: Mapping[int, WorkerTimes]) -> float:
        """Return T, the seconds that a round may take.

        Workers whose exchange is not measured yet are left out, unless that holds for all.
        """
        measured = [row for row in rows.values() if row.exchange_s > 0] or list(rows.values())
        shortest = min(self.most * row.step_s + row.exchange_s for row in measured)
        return max(shortest, self.budget * self._training_s(rows))

    def steps(
        self, worker: int, rows: Mapping[int, WorkerTimes], peers: Iterable[int], round_index: int
    ) -> int:
        """Return the number of steps with which a worker and its peers end their exchange in time.

        A worker that meets peers whose links (or its own) need c trains for T - c at most. Those
        who do not mix in this round do not count. With equal links this is `steps_by_speed`.
        """
        if worker not in rows:
            return self.most
        meeting = [rows[w] for w in (worker, *peers) if w in rows]
        rests = any(row.next_mix > round_index for row in meeting[:1])
        links = [row.exchange_s for row in meeting if row.next_mix <= round_index]
        left_s = self.seconds(rows) - (0.0 if rests else max(links))
        return _whole(min(left_s, self._training_s(rows)) / rows[worker].step_s, self.most)

    def rounds_to_rest(
        self, worker: int, rows: Mapping[int, WorkerTimes], peers: Iterable[int]
    ) -> int:
        """Return the number of rounds that a worker pauses after one in which it has mixed.

        One whose exchange does not fit into T together with a single step holds up its peer by the
        rest, and soon all others. With pauses this lengthens rounds by `LENGTHENING` at most.

        Args:
            peers: the peers with whom it has mixed; only if one of them is known to have a faster
                link is its own the slow one.
        """
        if worker not in rows or not any(
            0 < rows[peer].exchange_s < rows[worker].exchange_s for peer in peers if peer in rows
        ):
            return 0
        aim = self.seconds(rows)
        too_long = rows[worker].step_s + rows[worker].exchange_s - aim
        return max(0, math.ceil(too_long / (LENGTHENING * aim)) - 1)

    def _training_s(self, rows: Mapping[int, WorkerTimes]) -> float:
        return self.most * min(row.step_s for row in rows.values())


def _whole(steps: float, most: int) -> int:
    return min(most, max(1, math.floor(steps + _ROUNDING)))
