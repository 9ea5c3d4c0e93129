"""Gossip about the workers' speeds, and about which of them can be reached.

Every worker keeps one row for each: the newest round that it has news of, and what that worker
measured then. It hands all rows to those that it mixes with. So a number spreads as fast as gossip
does, nobody collects anything, and rows that grow old reveal a worker that is cut off.

From the rows follow the local steps of a worker, so that none waits long for a slow one, and how
often a worker with a slow link mixes at all.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.checks import checked
from gossamer.comm.context import Context, Round
from gossamer.comm.neighbours import swap
from gossamer.comm.shown import PeerView
from gossamer.comm.traffic import CONTROL
from gossamer.errors import CommError

NOTHING = -1.0  # the round of a row that nothing is known for
LENGTHENING = 0.5  # of rounds, on average, by all that a worker with a slow link costs the others
_ROUNDING = 1e-3  # of an inner step: measured times are off by a few short messages


class Row(NamedTuple):
    """The newest news of one worker.

    Args:
        round_index: in which it measured this; `NOTHING` where nothing is known.
        step_s: seconds of an inner step, averaged over its last rounds.
        exchange_s: seconds in which its link exchanges vectors; 0 where not known.
        next_mix: the first round in which it mixes again.
    """

    round_index: float
    step_s: float
    exchange_s: float = 0.0
    next_mix: float = 0.0


_WIDTH = len(Row._fields)


class News:
    """The rows of all workers, over a list of plain numbers that a method's state holds.

    Args:
        numbers: four for each worker. They are fitted to `num_workers`, as they are empty at first,
            and a run may be resumed with more or fewer workers.
        num_workers: M.
    """

    def __init__(self, numbers: list[float], num_workers: int) -> None:
        del numbers[_WIDTH * num_workers :]
        numbers += [*Row(NOTHING, 0.0)] * (num_workers - len(numbers) // _WIDTH)
        self._numbers = numbers

    def row(self, worker: int) -> Row:
        """Return the newest news of a worker."""
        return Row(*self._numbers[_WIDTH * worker : _WIDTH * (worker + 1)])

    def note(self, worker: int, row: Row) -> None:
        """Replace what is known of a worker."""
        self._numbers[_WIDTH * worker : _WIDTH * (worker + 1)] = row

    def known(self, members: Iterable[int], since: float) -> dict[int, Row]:
        """The rows of `members` that are of round `since` or later."""
        oldest = max(since, 0.0)
        return {w: self.row(w) for w in members if self._numbers[_WIDTH * w] >= oldest}

    def num_reached(self, members: Sequence[int], round_index: int) -> int:
        """Return how many of the M members have a row from the last M rounds.

        That is longer than news takes on any graph that is connected over time, so fewer than all
        means that some are cut off (or have just come).
        """
        oldest = round_index - len(members)
        return sum(self._numbers[_WIDTH * worker] >= oldest for worker in members)

    def send(self, ctx: Context, round_: Round, kind: str, peers: Sequence[int]) -> None:
        """Send all rows to `peers`: 32 M bytes to each, whatever the model's size."""
        mine = self._payload()
        for peer in peers:
            ctx.send(peer, round_.tag(kind), mine, CONTROL)

    async def take(self, ctx: Context, round_: Round, kind: str, peers: Sequence[int]) -> None:
        """Receive the rows of `peers` and keep the newer ones; later rounds make up for losses."""
        for peer in peers:
            try:
                theirs = await ctx.recv(peer, round_.tag(kind))
                self._merge(checked(theirs, self._payload()))
            except CommError:
                continue

    async def swap(self, ctx: Context, round_: Round, kind: str, peer: int) -> bool:
        """Exchange rows with a peer, and return whether the exchange held for both ends."""
        mine = PeerView(ctx, kind, self._payload(), traffic=CONTROL, is_bounded=False)
        theirs = await swap(ctx, round_.tag(kind), mine, peer)
        if theirs is None:
            return False
        self._merge(theirs)
        return True

    def note_exchange(self, worker: int, peer: int, seconds: float) -> None:
        """Update a worker's `exchange_s` after an exchange with a peer that took `seconds`.

        Both links can do that, so a larger number than this is replaced. A smaller one is raised
        half-way where the peer's link is known to be faster: then it was this worker's. Less than
        twice as fast says nothing: a link that serves two peers at a time has half for each.
        """
        mine = self.row(worker)
        theirs = self.row(peer)
        if mine.exchange_s == 0 or seconds < mine.exchange_s:
            self.note(worker, mine._replace(exchange_s=seconds))
        elif 0 < theirs.exchange_s < seconds / 2:
            self.note(worker, mine._replace(exchange_s=(mine.exchange_s + seconds) / 2))

    def _payload(self) -> Tensor:
        return torch.tensor(self._numbers, dtype=torch.float64, device="cpu")

    def _merge(self, theirs: Tensor) -> None:
        """Keep those rows of a peer that are newer."""
        numbers = theirs.tolist()
        for k in range(0, len(numbers), _WIDTH):
            if numbers[k] > self._numbers[k]:
                self._numbers[k : k + _WIDTH] = numbers[k : k + _WIDTH]


def steps_by_speed(most: int, worker: int, rows: Mapping[int, Row]) -> int:
    """H_i = max(1, floor(H * speed_i / max_j speed_j)): all train for about the same time.

    Args:
        most: H, which the fastest does.
        rows: of all workers that count; where one's own is missing it is H.
    """
    if worker not in rows:
        return most
    fastest = min(row.step_s for row in rows.values())
    return _whole(most * fastest / rows[worker].step_s, most)


@dataclass(frozen=True)
class RoundTime:
    """The time that a round may take, and what follows from it for workers with slow links.

    A round has T seconds: `budget` times what the fastest worker needs to train H steps, or what
    the worker with the shortest round needs, where that is more. Training takes no longer than the
    fastest worker's H steps; an exchange has the rest, and what it needs beyond that comes off the
    steps.

    Args:
        most: H, the steps of a worker that nothing holds up.
        budget: at least 1.
    """

    most: int
    budget: float

    def seconds(self, rows: Mapping[int, Row]) -> float:
        """Return T, the seconds that a round may take.

        Workers whose exchange is not measured yet are left out, unless that holds for all.
        """
        measured = [row for row in rows.values() if row.exchange_s > 0] or list(rows.values())
        shortest = min(self.most * row.step_s + row.exchange_s for row in measured)
        return max(shortest, self.budget * self._training_s(rows))

    def steps(
        self, worker: int, rows: Mapping[int, Row], peers: Iterable[int], round_index: int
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

    def rounds_to_rest(self, worker: int, rows: Mapping[int, Row], peers: Iterable[int]) -> int:
        """Return the number of rounds that a worker pauses after one in which it has mixed.

        One whose exchange does not fit into T together with a single step holds up its peer by the
        rest, and soon all others. With pauses this lengthens rounds by `LENGTHENING` at most.

        Args:
            peers: with whom it has mixed; only if one of them is known to have a faster link is
                its own the slow one.
        """
        if worker not in rows or not any(
            0 < rows[peer].exchange_s < rows[worker].exchange_s for peer in peers if peer in rows
        ):
            return 0
        aim = self.seconds(rows)
        too_long = rows[worker].step_s + rows[worker].exchange_s - aim
        return max(0, math.ceil(too_long / (LENGTHENING * aim)) - 1)

    def _training_s(self, rows: Mapping[int, Row]) -> float:
        return self.most * min(row.step_s for row in rows.values())


def _whole(steps: float, most: int) -> int:
    return min(most, max(1, math.floor(steps + _ROUNDING)))
