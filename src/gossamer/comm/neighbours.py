"""Mixing with weighted neighbours: one row of a symmetric doubly stochastic matrix, by messages.

Known gap: two workers mix after each has the other's values and knows that its own were accepted.
If the link fails for longer than the deadline exactly while the last acknowledgement is on it, one
of them mixes alone. No protocol can exclude this.
"""

import asyncio
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from gossamer.comm import buffers
from gossamer.comm.context import Context, Read, Round, Transfer
from gossamer.comm.mixing.data_weights import hastings_row
from gossamer.comm.shown import PeerView
from gossamer.comm.traffic import CONTROL, PAYLOAD, Tag, Traffic
from gossamer.core.tensors.values import as_one_call
from gossamer.errors import CommError
from gossamer.training.layout import blocks_of, gather, scatter, temporary
from gossamer.training.sharding import elementwise


async def exchange(
    ctx: Context, tag: Tag, mine: PeerView, peers: Sequence[int], *, read: Read | None = None
) -> dict[int, Tensor]:
    """Send this worker's values to each peer and receive theirs, full duplex.

    An edge holds where the peer's payload has arrived here and ours was accepted there, so both
    ends agree. As soon as one direction has failed the other is cancelled. Edges do not wait for
    one another. A slow peer is waited for (`Context.waiting_for`). The values are the caller's
    again on return.

    Args:
        tag: equal on both ends.
        peers: sorted workers, without this one; each has this one among its own.
        read: replaces `mine.of_peer`; `mine.accept` for `mix_accepted_`.

    Returns:
        The values (`PeerView.of_peer`) of the peers whose edge held, in the order of `peers`.
    """
    received: dict[int, Tensor] = {}
    async with ctx.task_group() as tasks:
        edges: dict[int, tuple[_Receiving, asyncio.Task[CommError | None]]] = {}
        for peer in peers:
            transfer = ctx.send(peer, tag, mine.payload, mine.traffic)
            receiving = tasks.start(_received(ctx, peer, tag, read or mine.of_peer, transfer))
            edges[peer] = receiving, tasks.start(_refusal(transfer, receiving))
        for peer, (receiving, sending) in edges.items():
            refusal = await sending
            if not receiving.done():
                await asyncio.wait([receiving])  # it may be cancelled, which is not this task's end
            theirs = None if receiving.cancelled() else receiving.result()
            if refusal is None and theirs is not None:
                received[peer] = theirs
            ctx.note_exchange(tag.kind, peer, held=peer in received, cause=refusal)
    return received


async def swap(ctx: Context, tag: Tag, mine: PeerView, peer: int) -> Tensor | None:
    """Exchange values with one peer and return the peer's; None if the edge did not hold."""
    return (await exchange(ctx, tag, mine, (peer,))).get(peer)


_Receiving = asyncio.Task[Tensor | None]


async def _received(
    ctx: Context, peer: int, tag: Tag, read: Read, transfer: Transfer
) -> Tensor | None:
    """Return the peer's values, or None where they did not come in time, or damaged.

    In that case `transfer`, the message to the peer, is cancelled.
    """
    try:
        return await ctx.recv(peer, tag, read=read)
    except CommError:
        transfer.cancel()
        return None


async def _refusal(transfer: Transfer, receiving: _Receiving) -> CommError | None:
    """Return why the receiver has not accepted a transfer; None if it has.

    Where it has not, `receiving` is cancelled. So a worker that is rounds behind, whose messages
    are refused, does not wait for messages that its peers sent in earlier rounds.
    """
    try:
        await transfer.delivered()
    except CommError as error:
        receiving.cancel()
        return error
    return None


def add_differences_(
    values: Tensor, received: Mapping[int, Tensor], weights: Sequence[tuple[int, float]]
) -> None:
    """`x <- x + sum_j w_j (x_j - x)` in place, in the order of `weights`.

    What one end of an edge adds the other takes away, up to rounding, and equal vectors stay as
    they are bit for bit. Weights of peers that are not in `received` stay with x.
    """
    if values.is_meta:  # nothing to compute, and torch works out shapes at length
        return
    here = [(received[peer], weight) for peer, weight in weights if peer in received]
    if here:
        _add_differences_(values, *zip(*here, strict=True))


@as_one_call
def mix_accepted_(
    mine: PeerView, accepted: Mapping[int, Tensor], weights: Sequence[tuple[int, float]]
) -> None:
    """Do `add_differences_` with the results of `mine.accept`, which are decoded block by block."""
    if accepted:
        for own, *theirs in mine.blocks_with(*accepted.values()):
            add_differences_(own, dict(zip(accepted, theirs, strict=True)), weights)


@elementwise()
def _add_differences_(values: Tensor, vectors: Sequence[Tensor], weights: Sequence[float]) -> None:
    first, *others = weights
    for mine, theirs, *more in blocks_of(values, *vectors):
        total = torch.sub(theirs, mine, out=temporary(mine)).mul_(first)
        for other, weight in zip(more, others, strict=True):
            total.add_(torch.sub(other, mine, out=temporary(mine, 1)), alpha=weight)
        mine.add_(total)


async def mix_neighbours(
    ctx: Context,
    round_: Round,
    kind: str,
    values: Tensor,
    neighbours: Sequence[tuple[int, float]],
    *,
    step: int = 0,
    traffic: Traffic = PAYLOAD,
    origin: Tensor | None = None,
) -> tuple[int, ...]:
    """`x_i <- x_i + sum_j W_ij (x_j - x_i)` in place over the neighbours whose edge held.

    A failed edge leaves its weight on both ends' diagonal: W stays symmetric and doubly stochastic,
    and the mean is conserved. With a codec `W_ij (Q(x_j) - Q(x_i))` is added.

    Args:
        kind: what the bytes are for, in the ledger.
        values: this worker's vector; overwritten.
        neighbours: (peer, W_ij), sorted by peer; both ends give the same weight. See
            `MixingGraph.neighbours`, and for data weights `comm.mixing.data_weights.weighted_row`.
        step: position in the round, where a round has several.
        traffic: `CONTROL` goes without a codec.
        coding, origin: see `PeerView`.

    Returns:
        The peers that were mixed with.

    Raises `NonFiniteError` where this worker's own values are not finite; nothing was sent.
    """
    mine = await ctx.compute(PeerView, ctx, kind, values, traffic=traffic, origin=origin)
    peers = [peer for peer, _ in neighbours]
    tag = round_.tag(kind, step=step)
    received = await exchange(ctx, tag, mine, peers, read=mine.accept)
    await ctx.compute(mix_accepted_, mine, received, neighbours)
    return tuple(received)


async def mix_buffers(
    ctx: Context, round_: Round, neighbours: Sequence[tuple[int, float]], *, step: int = 0
) -> None:
    """Mix float buffers with neighbours, and take the maximum of integer ones, in place.

    Models without buffers send nothing; for large buffers see `gossamer.comm.buffers`.

    Args:
        neighbours: as in `mix_neighbours`, with weights that leave the own one at 0 or more, so
            that variances stay so. `ctx.data_weights` are applied to them here.
    """
    replica = ctx.replica
    if ctx.data_weights is not None:
        neighbours = hastings_row(ctx.data_weights, ctx.worker, neighbours)
    if buffers.compares_buffers(replica):
        await _mix_differing_buffers(ctx, round_, dict(neighbours), step)
        return
    if replica.buffers.numel():
        await mix_neighbours(
            ctx, round_, "buffers", replica.buffers, neighbours, step=step, traffic=CONTROL
        )
    if replica.counters.numel():
        tag = round_.tag("counters", step=step)
        peers = [peer for peer, _ in neighbours]
        mine = PeerView(ctx, "counters", replica.counters, traffic=CONTROL, is_bounded=False)
        received = await exchange(ctx, tag, mine, peers)
        for theirs in received.values():
            torch.maximum(replica.counters, theirs, out=replica.counters)


async def _mix_differing_buffers(
    ctx: Context, round_: Round, weights: Mapping[int, float], step: int
) -> None:
    """Do as `mix_buffers`, and send each neighbour only the buffers in which the two differ."""
    replica = ctx.replica

    def view(kind: str, values: Tensor) -> PeerView:
        return PeerView(ctx, kind, values, traffic=CONTROL, is_bounded=kind == "buffers")

    marks = await ctx.compute(buffers.marks_of, replica)
    tag = round_.tag(buffers.MARKS_KIND, step=step)
    received = await exchange(ctx, tag, view(tag.kind, marks), list(weights))
    swaps = []
    async with ctx.task_group() as tasks:
        for peer, peer_marks in received.items():
            selection = buffers.differing(replica, (marks + peer_marks) / 2, 2)
            vectors = {"buffers": replica.buffers, "counters": replica.counters}
            for (kind, vector), slices in zip(vectors.items(), selection, strict=True):
                if slices:
                    mine = gather(vector, slices)
                    swapping = swap(ctx, round_.tag(kind, step=step), view(kind, mine), peer)
                    swaps.append((peer, vector, slices, mine, tasks.start(swapping)))
    for peer, vector, slices, mine, swapped in swaps:
        if (theirs := swapped.result()) is None:
            continue
        now = gather(vector, slices)
        if vector.is_floating_point():
            scatter(vector, slices, now.add_(theirs - mine, alpha=weights[peer]))
        else:
            scatter(vector, slices, torch.maximum(now, theirs))
