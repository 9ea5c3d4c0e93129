"""A rank borrows the few values that it lacks for whole blocks, in place of copying its shard.

A codec's blocks rarely end where a rank's elements do. With a borrowed rest for each last block, a
rank computes on its own memory as a single process would. An exchange of so few values costs
as much as its messages do, so all vectors of a computation share one.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossamer.training.sharding.group import ShardGroup
from gossamer.training.sharding.placement import LocalShard, Placement


class _Loan(NamedTuple):
    """The elements of some vectors that change their rank.

    Args:
        senders, receivers: where these elements are before, and after.
        pieces: one rank's `Placement.moves`, of all elements.
    """

    senders: Placement
    receivers: Placement
    pieces: list[tuple[int, int, int]]


@contextmanager
def borrowed(
    group: ShardGroup,
    vectors: Sequence[Sequence[LocalShard]],
    target: Placement,
    *,
    reads: bool = True,
    writes: bool = False,
) -> Iterator[list[list[Tensor]]]:
    """Yield this rank's part of each vector under another placement, as flat parts in order.

    All ranks enter it, in a function that `moves_values`. Values that stay on the rank are views.

    Args:
        vectors: of one length, dtype and device; each is the concatenation of its shards.
        reads: borrowed values come from their ranks at the start; else they are undefined.
        writes: they go back to their ranks at the end.
    """
    shards = [shard for vector in vectors for shard in vector]
    loan = _loan(tuple(shard.placement for shard in shards), (target,) * len(vectors), group.rank)
    nothing = shards[0].local[:0]
    room = nothing.new_empty(loan.receivers.local_numel(group.rank))
    own = deque(shard.local for shard in shards)
    foreign = deque([room])
    parts = deque[Tensor]()
    lent = [nothing]
    for length, sender, receiver in loan.pieces:
        if sender != group.rank:
            parts += _take(foreign, length)
        elif receiver == group.rank:
            parts += _take(own, length)
        else:
            lent += _take(own, length)
    sent = LocalShard(loan.senders, torch.cat(lent))
    received = LocalShard(loan.receivers, room)
    if reads:
        group.move(sent, received)
    numel = target.local_numel(group.rank)
    try:
        yield [[nothing, *_take(parts, numel)] for _ in vectors]
    finally:  # the other ranks wait for this one, even if its work has failed
        if writes:
            group.move(received, sent)
            returned = torch.split(sent.local, [part.numel() for part in lent])
            torch._foreach_copy_(lent, returned)


@lru_cache(maxsize=1024)
def _loan(sources: tuple[Placement, ...], targets: tuple[Placement, ...], rank: int) -> _Loan:
    source = Placement.joined(sources)
    target = Placement.joined(targets)
    lengths, senders, receivers = source.pieces(target)
    moved = np.where(senders != receivers, lengths, 0)
    return _Loan(
        senders=Placement.of(moved, senders),
        receivers=Placement.of(moved, receivers),
        pieces=list(source.moves(target, rank)),
    )


def split_runs(runs: Sequence[Tensor], sizes: Sequence[int]) -> list[list[Tensor]]:
    """Split a vector that lies in several flat parts; return each piece as such parts, in views."""
    parts = deque(run for run in runs if run.numel())
    return [_take(parts, size) for size in sizes]


def _take(parts: deque[Tensor], numel: int) -> list[Tensor]:
    """Remove the first `numel` values of a vector's parts, and return them as views."""
    taken = []
    while numel:
        part = parts.popleft()
        if part.numel() > numel:
            parts.appendleft(part[numel:])
            part = part[:numel]
        taken.append(part)
        numel -= part.numel()
    return taken
