"""Gossip about the workers' speeds, and about which of them can be reached.

Every worker keeps one row for each: the newest round that it has news of, and what that worker
measured then. It hands all rows to those that it mixes with. So a number spreads as fast as gossip
does, nobody collects anything, and rows that grow old reveal a worker that is cut off.

From the rows follow the local steps of a worker, so that none waits long for a slow one, and which
links are slow (`stragglers`).
"""

import math
from collections.abc import Iterable, Mapping, Sequence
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
_ROUNDING = 1e-3  # of an inner step: measured times are off by a few short messages


class Row(NamedTuple):
    """The newest news of one worker.

    Args:
        round_index: the round in which it measured this; `NOTHING` where nothing is known.
        step_s: seconds of an inner step, averaged over its last rounds.
        exchange_s: seconds in which its link exchanges a vector; 0 where not known.
        next_mix: always 0; it keeps the width that rows have in checkpoints and messages.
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

    @classmethod
    def of_round(cls, numbers: list[float], ctx: Context, round_: Round) -> News:
        """Return the rows of the planned workers, and up to the round's highest member.

        Workers that exchange rows have the same members, and so tables of the same length.
        """
        return cls(numbers, max(ctx.num_workers - 1, ctx.worker, *round_.members.workers) + 1)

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

    def recent(self, round_: Round) -> dict[int, Row]:
        """Return the rows of a round's M members that are from the last M rounds."""
        members = round_.members.workers
        return self.known(members, since=round_.index - len(members))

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

    def _payload(self) -> Tensor:
        return torch.tensor(self._numbers, dtype=torch.float64, device="cpu")

    def _merge(self, theirs: Tensor) -> None:
        """Keep those rows of a peer that are newer."""
        numbers = theirs.tolist()
        for k in range(0, len(numbers), _WIDTH):
            if numbers[k] > self._numbers[k]:
                self._numbers[k : k + _WIDTH] = numbers[k : k + _WIDTH]


def steps_by_speed(most: int, worker: int, rows: Mapping[int, Row], slack: float = 1.0) -> int:
    """H_i = max(1, floor(H * speed_i / max_j speed_j)): all train for about the same time.

    Args:
        most: H, which the fastest does.
        rows: the news of all workers that count; where one's own is missing it is H.
        slack: a worker whose steps take at most this many times the fastest's does H too.
    """
    if worker not in rows:
        return most
    fastest = min(row.step_s for row in rows.values())
    if rows[worker].step_s <= slack * fastest:
        return most
    return whole_steps(most * fastest / rows[worker].step_s)


def whole_steps(steps: float) -> int:
    """Round down the steps that fit into a measured time, but to at least 1."""
    return max(1, math.floor(steps + _ROUNDING))
