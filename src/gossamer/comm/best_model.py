"""Makes one model of the best checkpoints that the sites' Trainers have chosen."""

from __future__ import annotations

from itertools import count
from typing import NamedTuple

import torch

from gossamer.comm.checks import checksum
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, Round
from gossamer.comm.final_average import tally_kind

_DIGESTS = 2**40 - 87  # a prime, small enough for a mean in fp64 to keep a checksum
_FIRST_STEP = 1 << 20  # in tags, after those of the final average and of `held_zeros`


class Best(NamedTuple):
    """The workers whose checkpoints make up the model, and their mean score."""

    workers: list[int]
    score: float


async def share_best(
    ctx: Context, round_: Round, score: float | None, *, averages: bool = False
) -> Best | None:
    """Give all members the replica with the lowest score; return None if none has a score.

    With data weights each score is of other data, so they get the weighted mean of the replicas.

    Args:
        averages: without data weights too, take the mean of the replicas that have a score.
    """
    replica, steps = ctx.replica, count(_FIRST_STEP)

    async def average(values: torch.Tensor) -> tuple[int, ...]:
        nonlocal round_
        if values.numel():
            kind = tally_kind(ctx)
            round_ = await all_reduce_until_complete(ctx, round_, kind, values, step=next(steps))
        return round_.members.workers

    device = replica.parameters.device
    digest = await ctx.compute(checksum, replica.parameters) % _DIGESTS
    while True:  # the choice changes if a member is lost
        members = await average(torch.zeros(1, device=device))
        table = torch.zeros(len(members), 3, dtype=torch.float64, device=device)
        offer = [score is not None, score or 0.0, digest]
        table[members.index(ctx.worker)] = table.new_tensor(offer) * len(members)
        await average(table.view(-1))
        scores = {w: row[1] for w, row in zip(members, table.tolist(), strict=True) if row[0]}
        if not scores:
            return None
        shares = {w: share for w, share in enumerate(ctx.data_weights or ()) if w in scores}
        if not (total := sum(shares.values())):
            chosen = list(scores) if averages else [min(scores, key=scores.__getitem__)]
            shares, total = dict.fromkeys(chosen, 1.0), len(chosen)
        factor = len(members) * shares.get(ctx.worker, 0.0) / total
        parameters = replica.parameters
        if {round(row[2]) for row in table.tolist()} != {digest}:  # else all have them already
            parameters = await ctx.compute(parameters.mul, factor)
            await average(parameters)
        floats, counters = replica.buffers.double() * factor, replica.counters.double() * factor
        is_finite = replica.buffers.isfinite()  # masks may not be
        for term in (floats.nan_to_num_(0, 0, 0), counters):
            await average(term)
        if round_.members.workers == members:
            await ctx.compute(replica.parameters.copy_, parameters)
            replica.buffers.copy_(floats.where(is_finite, replica.buffers))
            replica.counters.copy_(counters.round())
            return Best(list(shares), sum(scores[w] * shares[w] for w in shares) / total)
