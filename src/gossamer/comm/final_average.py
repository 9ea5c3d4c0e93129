"""The average with which a run ends, if its method leaves the workers with different models."""

from __future__ import annotations

import torch

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, Round

KIND = "final"


async def average_replicas(ctx: Context, round_: Round) -> tuple[int, ...]:
    """Give all members the mean of their parameters and float buffers, and their largest counters.

    All that return hold the same bits. An average that loses a member is repeated without it.

    Returns the workers whose parameters are in the mean. Raises as `all_reduce_until_complete`.
    """
    replica = ctx.replica
    round_ = await all_reduce_until_complete(ctx, round_, KIND, replica.parameters)
    workers = round_.members.workers
    await synchronise_buffers(ctx, round_, workers)
    # A failed link leaves buffers apart there. Otherwise the averages below change no bit.
    if replica.buffers.numel():
        round_ = await all_reduce_until_complete(ctx, round_, KIND, replica.buffers, step=1)
    if replica.counters.numel():
        own = replica.counters.double()
        mean = own.clone()
        await all_reduce_until_complete(ctx, round_, KIND, mean, step=2)
        replica.counters.copy_(torch.where(mean == own, replica.counters, mean.round().long()))
    return workers
