"""Gives all sites one site's model, such as the best checkpoint that a Trainer has chosen."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count
from typing import NamedTuple

import torch

from gossamer.comm.checks import checksum
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, Round
from gossamer.comm.final_average import tally_kind

_DIGESTS = 2**40 - 87  # a prime, small enough for a mean in fp64 to keep a checksum
# The steps in tags must rise: the final average, `share_first`, `held_zeros`, `share_best`.
_STEPS_OF_FIRST = 1 << 16
_STEPS_OF_BEST = 1 << 20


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
    steps = count(_STEPS_OF_BEST)
    return await _share(ctx, round_, score, steps, ctx.data_weights, averages=averages)


async def share_first(ctx: Context, round_: Round, *, offers: bool) -> None:
    """Give all members the replica of the first one that `offers` it, if any does."""
    score = float(ctx.worker) if offers else None
    await _share(ctx, round_, score, count(_STEPS_OF_FIRST), None, averages=False)


async def _share(
    ctx: Context,
    round_: Round,
    score: float | None,
    steps: Iterator[int],
    data_weights: Sequence[float] | None,
    *,
    averages: bool,
) -> Best | None:
    replica = ctx.replica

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
        shares = {w: share for w, share in enumerate(data_weights or ()) if w in scores}
        total = sum(shares.values())
        if not total:
            chosen = list(scores) if averages else [min(scores, key=scores.__getitem__)]
            shares = dict.fromkeys(chosen, 1.0)
            total = len(chosen)
        factor = len(members) * shares.get(ctx.worker, 0.0) / total
        parameters = replica.parameters
        if {round(row[2]) for row in table.tolist()} != {digest}:  # else all have them already
            parameters = await ctx.compute(parameters.mul, factor)
            await average(parameters)
        floats = replica.buffers.double() * factor
        counters = replica.counters.double() * factor
        is_finite = replica.buffers.isfinite()  # masks may not be
        for term in (floats.nan_to_num_(0, 0, 0), counters):
            await average(term)
        if round_.members.workers == members:
            await ctx.compute(replica.parameters.copy_, parameters)
            replica.buffers.copy_(floats.where(is_finite, replica.buffers))
            replica.counters.copy_(counters.round())
            return Best(list(shares), sum(scores[w] * shares[w] for w in shares) / total)
