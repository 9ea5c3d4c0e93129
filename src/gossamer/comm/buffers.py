"""Agreement on a model's buffers, such as the running statistics of batch normalisation.

Float buffers are averaged with the parameters and never reach an outer optimizer; integer ones
(counters) take the maximum. Buffers outside the state dict, and those with infinite values
(attention masks), stay as the module has them. Models without buffers send nothing, and of large
buffers only those are sent in which the workers differ (`buffer_marks`).
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from gossamer.comm import buffer_marks
from gossamer.comm.checks import checked
from gossamer.comm.collectives import average_survivors, continue_with
from gossamer.comm.context import Context, Round
from gossamer.comm.mixing.matchings import partner_of, random_matching
from gossamer.comm.traffic import CONTROL
from gossamer.errors import CommError
from gossamer.training.layout import gather, scatter


async def synchronise_buffers(ctx: Context, round_: Round, group: Sequence[int]) -> None:
    """Average float buffers and take the maximum of integer ones over `group`, in place.

    Args:
        group: sorted workers, this one included; a failed link leaves buffers as they are.
    """
    if len(group) < 2:
        return
    replica = ctx.replica
    if not buffer_marks.compares_buffers(replica):
        await _agree(ctx, round_, group, replica.buffers, replica.counters)
        return
    marks = await ctx.compute(buffer_marks.marks_of, replica)
    survivors = await average_survivors(
        ctx, round_, buffer_marks.KIND, marks, group=group, traffic=CONTROL
    )
    for kind in ("buffers", "counters"):
        continue_with(ctx, round_.tag(kind), group, survivors)
    of_floats, of_counters = buffer_marks.differing(replica, marks, len(survivors))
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
