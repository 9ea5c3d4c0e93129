"""A rank borrows the few values that it lacks for whole blocks, in place of copying its shard.

A codec's blocks rarely end where a rank's elements do. With a borrowed rest for each last block, a
rank computes on its own memory as a single process would.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from gossamer.sharding.group import ShardGroup
from gossamer.sharding.placement import LocalShard, Placement


@contextmanager
def borrowed(
    group: ShardGroup, shards: Sequence[LocalShard], target: Placement, *, writes: bool = False
) -> Iterator[list[Tensor]]:
    """Yield this rank's part of a vector under another placement, as flat parts in order.

    All ranks enter it, in a function that `moves_values`. Values that stay on the rank are views.

    Args:
        shards: the vector is their concatenation.
        writes: changes to borrowed values go back to their ranks at the end.
    """
    source = Placement.joined(shard.placement for shard in shards)
    senders, receivers = _moved(source, target)
    nothing = shards[0].local[:0]
    received = LocalShard(receivers, nothing.new_empty(receivers.local_numel(group.rank)))
    own = deque(shard.local for shard in shards)
    foreign = deque([received.local])
    parts = [nothing]
    lent = [nothing]
    for length, sender, receiver in source.moves(target, group.rank):
        if sender != group.rank:
            parts += _take(foreign, length)
        elif receiver == group.rank:
            parts += _take(own, length)
        else:
            lent += _take(own, length)
    sent = LocalShard(senders, torch.cat(lent))
    group.move(sent, received)
    try:
        yield parts
    finally:  # the other ranks wait for this one, even if its work has failed
        if writes:
            group.move(received, sent)
            returned = torch.split(sent.local, [part.numel() for part in lent])
            for part, values in zip(lent, returned, strict=True):
                part.copy_(values)


@lru_cache(maxsize=1024)
def _moved(source: Placement, target: Placement) -> tuple[Placement, Placement]:
    """Return where the elements that change their rank are before, and after."""
    lengths, senders, receivers = source.pieces(target)
    moved = np.where(senders != receivers, lengths, 0)
    return Placement.of(moved, senders), Placement.of(moved, receivers)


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
