"""The average with which a run ends, if its method leaves the workers with different models."""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Sequence
from itertools import accumulate, count, groupby

import torch
from torch import Tensor

from gossamer.comm import buffer_marks
from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, Round
from gossamer.comm.segments import TALLY
from gossamer.errors import RunFailed
from gossamer.mixing.data_weights import shares_among
from gossamer.mixing.final_model import Anchored, FinalWeights, sample_slices
from gossamer.sharding import gathered
from gossamer.training.layout import gather, scatter
from gossamer.training.replica import Replica
from gossamer.utils.run_files import EMA_STEPS

KIND = "final"
_EMA_STEPS_SHARE = 0.9  # of the most updates; an EMA with fewer remembers older, worse weights
_MASKED = 1e30  # larger values are of constant attention masks, and would overflow in a sum
_EMA_GROUP_VALUES = 1 << 24  # that a site's rank 0 gathers at once


async def average_replicas(
    ctx: Context,
    round_: Round,
    has_drifted: bool,
    num_peers: int | None = None,
    anchored: Anchored | None = None,
) -> tuple[int, ...]:
    """Give all members the mean of their parameters and float buffers, and their largest counters.

    All that return hold the same bits. An average that loses a member is repeated without it.
    The means are weighted by `ctx.data_weights`.

    Args:
        has_drifted: this worker has stopped mixing. Its parameters count only if all have.
        num_peers: the peer count of the run, if workers may have joined that were not planned.
        anchored: of a learner; all then get the model of `gossamer.mixing.final_model`.

    Returns the workers whose parameters are in the mean. Raises as `all_reduce_until_complete`,
    and `RunFailed` if only workers that have drifted are left.
    """
    replica, num_peers = ctx.replica, num_peers or ctx.num_workers
    steps = count(2)  # in tags, where a lower one after a higher one counts as left behind
    if anchored is None:
        round_, workers = await _average_parameters(ctx, round_, has_drifted, num_peers)
    else:
        round_, workers = await _agree_on_final_model(ctx, round_, anchored, steps)
    if replica.ema_shapes:
        round_ = await _average_ema(ctx, round_, num_peers, steps)
    await synchronise_buffers(ctx, round_, round_.members.workers)
    # A failed link leaves buffers apart there. Otherwise the averages below change no bit.
    if not buffer_marks.compares_buffers(replica):
        await _average_buffers(ctx, round_, replica.buffers, replica.counters, steps)
        return workers
    marks = await ctx.compute(buffer_marks.marks_of, replica)
    round_ = await all_reduce_until_complete(ctx, round_, tally_kind(ctx), marks, step=next(steps))
    of_floats, of_counters = buffer_marks.differing(replica, marks, len(round_.members.workers))
    floats, counters = gather(replica.buffers, of_floats), gather(replica.counters, of_counters)
    await _average_buffers(ctx, round_, floats, counters, steps)
    scatter(replica.buffers, of_floats, floats)
    scatter(replica.counters, of_counters, counters)
    return workers


def tally_kind(ctx: Context) -> str:
    """Return the kind of an average in which all members count alike."""
    return KIND if ctx.data_weights is None else TALLY


def _weight_of(ctx: Context, workers: Container[int], members: Sequence[int]) -> float:
    """Return the weight that some workers have together in an average of `members`."""
    weights = shares_among(ctx.data_weights, members) or [1.0] * len(members)
    return sum(w for member, w in zip(members, weights, strict=True) if member in workers)


async def _average_buffers(
    ctx: Context, round_: Round, floats: Tensor, counters: Tensor, steps: Iterator[int]
) -> None:
    if floats.numel():
        round_ = await all_reduce_until_complete(ctx, round_, KIND, floats, step=next(steps))
    if counters.numel():
        own = counters.double()
        mean = own.clone()
        await all_reduce_until_complete(ctx, round_, KIND, mean, step=next(steps))
        counters.copy_(torch.where(mean == own, counters, mean.round().long()))


async def _average_ema(ctx: Context, round_: Round, num_peers: int, steps: Iterator[int]) -> Round:
    """Give all members the mean of the EMAs with the most updates, and return their round."""
    replica, kind = ctx.replica, tally_kind(ctx)
    shapes, device = replica.ema_shapes, replica.parameters.device
    ends = dict(zip(shapes, accumulate(map(math.prod, shapes.values())), strict=True))
    while True:  # the weights change if a member is lost
        updates = torch.zeros(num_peers, dtype=torch.float64, device=device)
        if EMA_STEPS in replica.kept:
            updates[ctx.worker] = await ctx.compute(lambda: int(gathered(replica.kept[EMA_STEPS])))
        round_ = await all_reduce_until_complete(ctx, round_, kind, updates, step=next(steps))
        members, means = round_.members.workers, dict[str, Tensor]()
        counted = [w for w in members if updates[w] and _weight_of(ctx, [w], members)]
        if not counted:
            return round_
        chosen = [w for w in counted if updates[w] >= _EMA_STEPS_SHARE * updates[counted].max()]
        share = _weight_of(ctx, {ctx.worker} & {*chosen}, members) / _weight_of(
            ctx, chosen, members
        )
        for _, group in groupby(shapes, lambda name: ends[name] // _EMA_GROUP_VALUES):
            names = list(group)
            term = await ctx.compute(_ema_term, replica, names, share * len(members))
            round_ = await all_reduce_until_complete(ctx, round_, kind, term, step=next(steps))
            means |= await ctx.compute(_ema_tensors, replica, names, term)
        if round_.members.workers == members:
            replica.kept = replica.kept | means
            return round_


def _ema_term(replica: Replica, names: Sequence[str], factor: float) -> Tensor:
    """Return some of the EMA's tensors as one vector, times a factor; masks as zeros."""
    sizes, like = [math.prod(replica.ema_shapes[name]) for name in names], replica.parameters
    term = torch.zeros(sum(sizes), dtype=like.dtype, device=like.device)
    for name, piece in zip(names, torch.split(term, sizes), strict=True) if factor else ():
        piece.copy_(gathered(replica.kept[name]).reshape(-1))
    return term.masked_fill_(term.abs() > _MASKED, 0.0).mul_(factor)


def _ema_tensors(replica: Replica, names: Sequence[str], mean: Tensor) -> dict[str, Tensor]:
    """Return the tensors in a mean of `_ema_term`s, for `Replica.kept`."""
    sizes, found = [math.prod(replica.ema_shapes[name]) for name in names], {}
    for name, piece in zip(names, torch.split(mean, sizes), strict=True):
        new = piece.view(replica.ema_shapes[name])
        old = gathered(replica.kept.get(name, new)).to(new.device)
        is_mask = old.to(new.dtype).abs() > _MASKED
        new = torch.where(is_mask, old, new) if old.is_floating_point() else new.round()
        found[name] = replica.parameters.new_empty(new.shape, dtype=old.dtype).copy_(new)
    return found


async def _average_parameters(
    ctx: Context, round_: Round, has_drifted: bool, num_peers: int
) -> tuple[Round, tuple[int, ...]]:
    """Return the round with the members that are left, and the workers that are in the mean."""
    parameters = ctx.replica.parameters
    flags = parameters.new_zeros(num_peers)
    flags[ctx.worker] = not has_drifted
    round_ = await all_reduce_until_complete(ctx, round_, tally_kind(ctx), flags)
    sound = tuple(w for w in round_.members.workers if flags[w] > 0)
    if not _weight_of(ctx, sound, round_.members.workers):
        sound = round_.members.workers
    if ctx.worker not in sound:
        await ctx.compute(parameters.zero_)
    round_ = await all_reduce_until_complete(ctx, round_, KIND, parameters, step=1)
    members = round_.members.workers
    workers = tuple(worker for worker in members if worker in sound)
    if not (weight := _weight_of(ctx, workers, members)):
        raise RunFailed("the workers that had kept mixing were lost in the final average")
    if workers != members:
        await ctx.compute(parameters.mul_, _weight_of(ctx, members, members) / weight)
    return round_, workers


async def _agree_on_final_model(
    ctx: Context, round_: Round, own: Anchored, steps: Iterator[int]
) -> tuple[Round, tuple[int, ...]]:
    """Sum the learners' terms of the final model; return as `_average_parameters` does."""
    replica = ctx.replica
    # A table has a row for each member, so all must first have the same members.
    roll_call = torch.zeros(1, device=replica.parameters.device)
    round_ = await all_reduce_until_complete(ctx, round_, tally_kind(ctx), roll_call)
    while True:  # the weights change if a member is lost
        round_, weights = await _final_weights(ctx, round_, own, next(steps))
        members = round_.members.workers
        index = members.index(ctx.worker)
        terms = [
            (replica.parameters, await ctx.compute(_term, weights, index, replica.parameters, own))
        ]
        if replica.buffers.numel() and not all(weights.buffers):  # else their mean follows
            factor = len(members) * weights.buffers[index] / sum(weights.buffers)
            terms.append((replica.buffers, replica.buffers.double() * factor))  # keeps constants
        for _, term in terms:
            round_ = await all_reduce_until_complete(
                ctx, round_, tally_kind(ctx), term, step=next(steps)
            )
        if round_.members.workers == members:
            for vector, mean in terms:
                await ctx.compute(vector.copy_, mean)
            return round_, tuple(w for m, w in enumerate(members) if not weights.lacks_work_of(m))


async def _final_weights(
    ctx: Context, round_: Round, own: Anchored, step: int
) -> tuple[Round, FinalWeights]:
    """Exchange the members' records and samples, as the rows of a table."""
    record, parameters = own.record, ctx.replica.parameters
    counts = [record.stale_steps, *record.versions, *record.steps, *record.tokens]
    sample = await ctx.compute(
        lambda: gathered(gather(parameters, sample_slices(len(parameters)))).tolist()
    )
    row = torch.tensor(counts + sample, dtype=torch.float64, device=parameters.device)
    listed = round_.members.workers
    table = row.new_zeros(len(listed), len(row))
    table[listed.index(ctx.worker)] = row
    round_ = await all_reduce_until_complete(
        ctx, round_, tally_kind(ctx), table.view(-1), step=step
    )
    members = round_.members.workers
    rows, records = table.cpu()[[listed.index(m) for m in members]] * len(members), []
    for theirs in rows[:, : len(counts)].round().long():
        versions, steps, tokens = theirs[1:].view(3, -1).tolist()
        records.append(
            record._replace(
                versions=versions, steps=steps, tokens=tokens, stale_steps=int(theirs[0])
            )
        )
    shares = shares_among(ctx.data_weights, members)
    return round_, FinalWeights(records, shares, lambda m: rows[m, len(counts) :])


def _term(weights: FinalWeights, index: int, parameters: Tensor, own: Anchored) -> Tensor:
    """Return a learner's vector, of which the plain mean over all learners is the final model."""
    term, size = parameters - own.anchor, len(weights.buffers)
    for ranges, newest, factors in zip(
        own.record.ranges, weights.newest, weights.progress, strict=True
    ):
        for start, stop in ranges:
            values = term[start:stop].mul_(size * factors[index])
            if index in newest:
                values.add_(own.anchor[start:stop], alpha=size / len(newest))
    return term
