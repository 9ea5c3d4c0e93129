"""Agreement on a model's buffers, such as the running statistics of batch normalisation.

Float buffers are averaged with the parameters and never reach an outer optimizer; integer ones
(counters) take the maximum. Buffers outside the state dict, and those with infinite values
(attention masks), stay as the module has them. Models without buffers send nothing, and of large
buffers only those are sent in which the workers differ, by their checksums.

A quantised base model or a mask never changes, and may be far larger than the trained parameters.
The workers compare their buffers in each round and remember nothing, so a buffer may begin to
change at any time, and joiners and checkpoints need not know which have.

A buffer's *mark* is the 32 bits of its CRC, each as a float. The workers' buffers differ where a
mean of marks is neither 0 nor 1, so all that agree on the mean select the same buffers.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from gossamer.comm.checks import checked
from gossamer.comm.collectives import average_survivors, continue_with
from gossamer.comm.context import Context, Round
from gossamer.comm.mixing.matchings import partner_of, random_matching
from gossamer.comm.traffic import CONTROL
from gossamer.errors import CommError
from gossamer.training.layout import gather, merge, scatter
from gossamer.training.replica import Replica
from gossamer.training.sharding.crc import crc32

MARKS_KIND = "buffer_marks"
_BITS = 32
# Smaller buffers are sent as they are: comparing them first would add latency and save little.
_BYTES_MIN = 4096
_SHARE_OF_PARAMETERS_MIN = 1 / 8

Selection = tuple[tuple[slice, ...], tuple[slice, ...]]
"""Slices of a replica's float buffers, and of its counters."""


def compares_buffers(replica: Replica) -> bool:
    """Return whether the buffers are large enough to be compared first; alike on all workers."""
    if replica.buffer_sizes is None or replica.buffers.is_meta:
        return False
    parameter_bytes = replica.layout.numel * replica.layout.dtype.itemsize
    num_bytes = replica.buffers.nbytes + replica.counters.nbytes
    return num_bytes > max(_BYTES_MIN, _SHARE_OF_PARAMETERS_MIN * parameter_bytes)


def marks_of(replica: Replica) -> Tensor:
    """Return the marks of all buffers, [buffers * 32]."""
    vectors = zip((replica.buffers, replica.counters), _slices_of(replica), strict=True)
    sums = [crc32(vector[piece]) for vector, pieces in vectors for piece in pieces]
    return replica.buffers.new_tensor([crc >> bit & 1 for crc in sums for bit in range(_BITS)])


def differing(replica: Replica, mean: Tensor, num_workers: int) -> Selection:
    """Return the buffers that differ, from the mean of the marks of up to so many workers."""
    is_mixed = torch.minimum(mean, 1 - mean) > 0.5 / num_workers
    differs = iter(is_mixed.view(-1, _BITS).any(dim=1).tolist())
    floats, integers = ([s for s in pieces if next(differs)] for pieces in _slices_of(replica))
    return merge(floats), merge(integers)


def _slices_of(replica: Replica) -> list[list[slice]]:
    assert replica.buffer_sizes is not None
    return [
        [slice(start, stop) for start, stop in pairwise(accumulate(sizes, initial=0))]
        for sizes in replica.buffer_sizes
    ]


async def synchronise_buffers(ctx: Context, round_: Round, group: Sequence[int]) -> None:
    """Average float buffers and take the maximum of integer ones over `group`, in place.

    Args:
        group: sorted workers, this one included; a failed link leaves buffers as they are.
    """
    if len(group) < 2:
        return
    replica = ctx.replica
    if not compares_buffers(replica):
        await _agree(ctx, round_, group, replica.buffers, replica.counters)
        return
    marks = await ctx.compute(marks_of, replica)
    survivors = await average_survivors(
        ctx, round_, MARKS_KIND, marks, group=group, traffic=CONTROL
    )
    for kind in ("buffers", "counters"):
        continue_with(ctx, round_.tag(kind), group, survivors)
    of_floats, of_counters = differing(replica, marks, len(survivors))
    floats, counters = gather(replica.buffers, of_floats), gather(replica.counters, of_counters)
    await _agree(ctx, round_, survivors, floats, counters)
    scatter(replica.buffers, of_floats, floats)
    scatter(replica.counters, of_counters, counters)


async def _agree(
    ctx: Context, round_: Round, group: Sequence[int], floats: Tensor, counters: Tensor
) -> None:
    if floats.numel():
        await average_survivors(ctx, round_, "buffers", floats, group=group, traffic=CONTROL)
    if counters.numel():
        tag = round_.tag("counters")
        mine = counters.clone()
        peers = [worker for worker in group if worker != ctx.worker]
        for peer in peers:
            ctx.send(peer, tag, mine, CONTROL)
        for peer in peers:
            try:
                theirs = checked(await ctx.recv(peer, tag), mine)
            except CommError:
                continue
            torch.maximum(counters, theirs, out=counters)


async def synchronise_buffers_in_pairs(ctx: Context, round_: Round) -> None:
    """Synchronise buffers with one random peer, for methods that have no larger groups."""
    replica = ctx.replica
    if replica.buffers.numel() or replica.counters.numel():
        pairs = random_matching(ctx.seed, round_.index, round_.members.workers, "buffers")
        partner = partner_of(ctx.worker, pairs)
        if partner is not None:
            await synchronise_buffers(ctx, round_, tuple(sorted((ctx.worker, partner))))
