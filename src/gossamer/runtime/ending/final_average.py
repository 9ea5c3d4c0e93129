"""The average with which a run ends, if its method leaves the workers with different models."""

from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import count

import torch
from torch import Tensor

from gossamer.comm.all_reduce.segments import TABLE, TALLY
from gossamer.comm.buffers import (
    Selection,
    compares_buffers,
    differing,
    marks_of,
    synchronise_buffers,
)
from gossamer.comm.checks import checksum
from gossamer.comm.codec.registry import codec_of
from gossamer.comm.coding import Coding
from gossamer.comm.collectives import all_reduce_until_complete, gather_numbers
from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.comm.mixing.merge import APART_STEPS
from gossamer.comm.shown import check_finite
from gossamer.comm.slow_links.slice_average import average_unsent, global_weights_of
from gossamer.comm.slow_links.slice_sizes import FINAL_CODEC
from gossamer.comm.transfers import announced
from gossamer.decoupled.anchored_average import Anchored, FinalWeights, sample_slices
from gossamer.decoupled.letters import with_letters
from gossamer.errors import RunFailed
from gossamer.runtime.ending.final_ema import average_ema
from gossamer.runtime.ending.final_group import FinalGroup
from gossamer.runtime.ending.final_tensors import DIFFERENCE_CODEC, FEW_VALUES
from gossamer.training.layout import gather, length_of, scatter
from gossamer.training.sharding import gathered

KIND, BUFFERS = "final", "final_buffers"
_AVERAGING_BUFFERS = "averaging the final buffers"
_CHECKSUMS = 2**31 - 1  # a prime, below which a mean in float64 keeps integers exact


async def average_replicas(
    ctx: Context,
    round_: Round,
    is_spoilt: bool,
    num_peers: int | None = None,
    anchored: Anchored | None = None,
    *,
    state: MethodState | None = None,
) -> tuple[int, ...]:
    """Give all members the mean of their parameters and float buffers, and their largest counters.

    All that return hold the same bits. An average that loses a member is repeated without it.
    The means are weighted by `ctx.data_weights`.

    Args:
        is_spoilt: this worker's training has failed. Without `anchored`, its parameters count
            only if all are; with it, stale steps are left out instead.
        num_peers: the peer count of the run, if workers may have joined that were not planned.
        anchored: of a learner; all then get the model of `gossamer.decoupled.anchored_average`.
        state: the method's. If it has global weights, only the differences to them are sent.

    Returns the workers whose parameters are in the mean. Raises as `all_reduce_until_complete`,
    and `RunFailed` if only such workers are left.
    """
    replica, num_peers = ctx.replica, num_peers or ctx.num_workers
    steps = count(2)  # in tags, where a lower one after a higher one counts as left behind
    if anchored is not None:
        round_, workers = await _agree_on_final_model(ctx, round_, anchored, steps)
    elif state is not None and await _share_global_weights(ctx, round_, state, is_spoilt):
        with _announced_average(ctx, round_, codec_of(FINAL_CODEC).num_bytes(replica.layout.numel)):
            round_ = await average_unsent(ctx, round_, KIND, state, step=1)
        workers = round_.members.workers
    else:
        round_, workers = await _average_parameters(ctx, round_, is_spoilt, num_peers)
    if replica.ema_shapes:
        group = FinalGroup(with_letters(ctx), round_, steps)
        await average_ema(group)
        round_ = group.round_
    with announced(ctx, _AVERAGING_BUFFERS, replica.buffers.nbytes + replica.counters.nbytes):
        await synchronise_buffers(ctx, round_, round_.members.workers)
        # A failed link leaves buffers apart there. Otherwise this changes no bit.
        await _average_buffers(ctx, round_, steps)
    return workers


def tally_kind(ctx: Context) -> str:
    """Return the kind of an average in which all members count alike."""
    return KIND if ctx.data_weights is None else TALLY


@contextmanager
def _announced_average(ctx: Context, round_: Round, vector_bytes: int) -> Iterator[None]:
    """Announce all-reduces of vectors that have so many bytes together."""
    size = len(round_.members.workers)
    num_bytes = 2 * (size - 1) / size * vector_bytes
    with announced(ctx, "averaging the final model", num_bytes) as transfer:
        yield
        transfer.advance(num_bytes)


def _weight_of(ctx: Context, workers: Container[int], members: Sequence[int]) -> float:
    """Return the weight that some workers have together in an average of `members`."""
    weights = shares_among(ctx.data_weights, members) or [1.0] * len(members)
    return sum(w for member, w in zip(members, weights, strict=True) if member in workers)


async def _differing_buffers(
    ctx: Context, round_: Round, steps: Iterator[int]
) -> tuple[Round, Selection]:
    """Return the round with the members that are left, and the buffers in which they may differ."""
    replica = ctx.replica
    if not compares_buffers(replica):
        return round_, ((slice(0, len(replica.buffers)),), (slice(0, len(replica.counters)),))
    marks = await ctx.compute(marks_of, replica)
    round_ = await all_reduce_until_complete(ctx, round_, TABLE, marks, step=next(steps))
    return round_, differing(replica, marks, len(round_.members.workers))


async def _average_buffers(ctx: Context, round_: Round, steps: Iterator[int]) -> None:
    replica = ctx.replica
    round_, (of_floats, of_counters) = await _differing_buffers(ctx, round_, steps)
    floats = gather(replica.buffers, of_floats)
    counters = gather(replica.counters, of_counters)
    if floats.numel():
        round_ = await all_reduce_until_complete(ctx, round_, BUFFERS, floats, step=next(steps))
    if counters.numel() and not counters.is_meta:
        own = counters.double()
        mean = own.clone()
        await all_reduce_until_complete(ctx, round_, BUFFERS, mean, step=next(steps))
        counters.copy_(torch.where(mean == own, counters, mean.round().long()))
    scatter(replica.buffers, of_floats, floats)
    scatter(replica.counters, of_counters, counters)


async def _mean_of_fresh_buffers(
    ctx: Context, round_: Round, weights: Sequence[float], steps: Iterator[int]
) -> tuple[Round, Sequence[slice], Tensor]:
    """Return the float buffers that differ, and their mean with a weight for each member."""
    factor = len(weights) * weights[round_.members.workers.index(ctx.worker)] / sum(weights)
    round_, (slices, _) = await _differing_buffers(ctx, round_, steps)
    mean = gather(ctx.replica.buffers, slices).double() * factor  # keeps constants
    if mean.numel():
        with announced(ctx, _AVERAGING_BUFFERS, mean.nbytes):
            round_ = await all_reduce_until_complete(ctx, round_, TABLE, mean, step=next(steps))
    return round_, slices, mean.to(ctx.replica.buffers.dtype)


async def _share_global_weights(
    ctx: Context, round_: Round, state: MethodState, is_spoilt: bool
) -> bool:
    """Return whether all members hold the same global weights, and none is spoilt."""
    weights = global_weights_of(state)
    if weights is None:
        return False
    mark = await ctx.compute(checksum, weights) % _CHECKSUMS
    round_, (marks, spoilt) = await gather_numbers(ctx, round_, "final_marks", (mark, is_spoilt))
    return marks == marks[:1] * len(round_.members.workers) and not any(spoilt)


async def _average_parameters(
    ctx: Context, round_: Round, is_spoilt: bool, num_peers: int
) -> tuple[Round, tuple[int, ...]]:
    """Return the round with the members that are left, and the workers that are in the mean."""
    parameters = ctx.replica.parameters
    flags = _new_table(ctx, num_peers)
    flags[ctx.worker] = not is_spoilt
    round_ = await all_reduce_until_complete(ctx, round_, TABLE, flags)
    sound = tuple(w for w in round_.members.workers if flags[w] > 0)
    if not _weight_of(ctx, sound, round_.members.workers):
        sound = round_.members.workers
    if ctx.worker not in sound:
        await ctx.compute(parameters.zero_)
    with _announced_average(ctx, round_, parameters.nbytes):
        round_ = await all_reduce_until_complete(ctx, round_, KIND, parameters, step=1)
    members = round_.members.workers
    workers = tuple(worker for worker in members if worker in sound)
    if not (weight := _weight_of(ctx, workers, members)):
        raise RunFailed("the workers that had kept mixing were lost in the final average")
    if workers != members:
        await ctx.compute(parameters.mul_, _weight_of(ctx, members, members) / weight)
    return round_, workers


async def _agree_on_final_model(
    ctx: Context, round_: Round, anchored: Anchored, steps: Iterator[int]
) -> tuple[Round, tuple[int, ...]]:
    """Give all learners the final weights; return as `_average_parameters` does.

    After the last merges they have the same anchors, and send only a table that shows so.
    """
    replica = ctx.replica
    fragments = [[slice(*span) for span in ranges] for ranges in anchored.record.ranges]
    checksums = await ctx.compute(
        lambda: [checksum(gather(anchored.anchor, slices)) % _CHECKSUMS for slices in fragments]
    )
    # A table has a row for each member, so all must first have the same members.
    round_ = await all_reduce_until_complete(ctx, round_, TABLE, _new_table(ctx, 1))
    while True:  # the weights change if a member is lost
        members = round_.members.workers
        round_, weights, unsettled = await _compare(ctx, round_, anchored, checksums, steps)
        if round_.members.workers != members:
            continue
        round_, means = await _average_fragments(
            ctx, round_, anchored, weights, unsettled, steps=steps
        )
        if round_.members.workers != members:
            continue
        if not replica.buffers.numel() or all(weights.buffers):  # their plain mean follows
            break
        round_, slices, buffers = await _mean_of_fresh_buffers(ctx, round_, weights.buffers, steps)
        if round_.members.workers == members:
            await ctx.compute(scatter, replica.buffers, slices, buffers)
            break
    await ctx.compute(replica.parameters.copy_, anchored.anchor)
    for p, mean in means.items():
        await ctx.compute(scatter, replica.parameters, fragments[p], mean)
    return round_, tuple(w for m, w in enumerate(members) if not weights.lacks_work_of(m))


async def _average_fragments(
    ctx: Context,
    round_: Round,
    anchored: Anchored,
    weights: FinalWeights,
    unsettled: Mapping[int, bool],
    *,
    steps: Iterator[int],
) -> tuple[Round, dict[int, Tensor]]:
    """Return the final weights of the fragments that no last merge has settled; see `_compare`."""
    anchor = anchored.anchor
    vectors = ctx.replica.parameters, anchor
    index = round_.members.workers.index(ctx.worker)
    kind = tally_kind(ctx)
    fragments = {p: [slice(*span) for span in anchored.record.ranges[p]] for p in unsettled}
    is_large = sum(map(length_of, fragments.values())) > FEW_VALUES
    rounded = [p for p, has_one_anchor in unsettled.items() if has_one_anchor and is_large]
    widths = {p: 1 if p in rounded else anchor.itemsize for p in fragments}
    num_bytes = sum(widths[p] * length_of(slices) for p, slices in fragments.items())
    means = {}
    with _announced_average(ctx, round_, num_bytes):
        for p, slices in fragments.items():
            if p in rounded:
                mean = await ctx.compute(_progress, weights, index, p, slices, vectors)
                await ctx.compute(check_finite, ctx, mean, "unmerged progress")
                round_ = await all_reduce_until_complete(
                    ctx,
                    round_,
                    kind,
                    mean,
                    coding=Coding(DIFFERENCE_CODEC),
                    step=next(steps),
                    is_finite=True,
                )
                await ctx.compute(mean.add_, await ctx.compute(gather, anchor, slices))
            else:
                mean = await ctx.compute(_term, weights, index, p, slices, vectors)
                round_ = await all_reduce_until_complete(ctx, round_, kind, mean, step=next(steps))
            means[p] = mean
    return round_, means


async def _compare(
    ctx: Context, round_: Round, anchored: Anchored, checksums: list[int], steps: Iterator[int]
) -> tuple[Round, FinalWeights, dict[int, bool]]:
    """Return each member's part in the model, and the fragments that need an average.

    Each such fragment says whether all members have the same anchor of it. The result is valid only
    if the returned round has lost no member.
    """
    record, parameters, members = anchored.record, ctx.replica.parameters, round_.members.workers

    async def all_gather(row: Sequence[float]) -> Tensor:
        nonlocal round_
        table = _new_table(ctx, len(members), len(row))
        table[members.index(ctx.worker)] = table.new_tensor(row)
        round_ = await all_reduce_until_complete(
            ctx, round_, TABLE, table.view(-1), step=next(steps)
        )
        return table.cpu() * len(round_.members.workers)

    counts = [record.stale_steps, *record.versions, *record.steps, *record.tokens, *checksums]
    rows, records = (await all_gather(counts)).round().long(), []
    for row in rows:
        versions, unmerged, tokens, _ = row[1:].view(4, -1).tolist()
        records.append(
            record._replace(
                versions=versions, steps=unmerged, tokens=tokens, stale_steps=int(row[0])
            )
        )
    samples = torch.ones(len(members), 1, device="cpu")
    if max(max(theirs.steps) for theirs in records) > APART_STEPS and not parameters.is_meta:
        slices = sample_slices(len(parameters))
        samples = await all_gather(
            await ctx.compute(lambda: gathered(gather(parameters, slices)).tolist())
        )
    shares = shares_among(ctx.data_weights, members)
    weights = FinalWeights(records, shares, samples.__getitem__, ctx.num_rounds)
    # After a syncer has lost its disk, one version can stand for different weights.
    differs = (rows != rows[0]).any(0)[-len(checksums) :]
    unsettled = {
        p: not differs[p]
        for p, progress in enumerate(weights.progress)
        if any(progress) or differs[p] or len(weights.newest[p]) < len(members)
    }
    return round_, weights, unsettled


def _new_table(ctx: Context, *shape: int) -> Tensor:
    """Return zeros that can be averaged, and read even in a simulation without numerics."""
    like = ctx.replica.parameters
    return torch.zeros(shape, dtype=torch.float64, device="cpu" if like.is_meta else like.device)


def _term(
    weights: FinalWeights, index: int, p: int, slices: list[slice], vectors: tuple[Tensor, Tensor]
) -> Tensor:
    """Return a learner's vector, of which the plain mean is fragment p of the final model."""
    term = _progress(weights, index, p, slices, vectors)
    if term.is_meta:
        return term
    _, anchor = vectors
    factor = len(weights.buffers) * (index in weights.newest[p]) / len(weights.newest[p])
    return term.add_(gather(anchor, slices), alpha=factor)


def _progress(
    weights: FinalWeights, index: int, p: int, slices: list[slice], vectors: tuple[Tensor, Tensor]
) -> Tensor:
    """Return a learner's vector, of which the plain mean is fragment p's unmerged progress."""
    term, anchor = (gather(vector, slices) for vector in vectors)  # of parameters and anchor
    if term.is_meta:
        return term
    return term.sub_(anchor).mul_(len(weights.buffers) * weights.progress[p][index])
