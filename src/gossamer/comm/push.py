"""Push-sum: shares of a mass are pushed along directed edges, and none of it is ever lost."""

from collections.abc import Sequence

from torch import Tensor

from gossamer.comm.all_reduce.attempts import LAST_LOOK
from gossamer.comm.context import Context, Round
from gossamer.comm.shown import PeerView
from gossamer.errors import CommError


async def push_shares(
    ctx: Context,
    round_: Round,
    kind: str,
    mass: Tensor,
    arcs: Sequence[tuple[int, int]],
    *,
    step: int = 0,
    origin: Tensor | None = None,
) -> None:
    """Keep an equal share of `mass`, push one along each outgoing arc, and add those received.

    In place. A share that its receiver has not accepted is taken back, so the total over the
    workers stays what it was, whatever fails. (Only what a worker held when it crashed is gone.)

    Args:
        kind: what the bytes are for, in the ledger.
        mass: flat, contiguous; same length on all workers. Its last value is the push-sum weight,
            which no codec touches. What a codec cannot hold of a share its sender keeps.
        arcs: (from, to), all of this step, the same on all workers.
        step: position in the round, where a round has several.
        origin: see `PeerView`; without the weight, by which it is scaled.

    Raises `NonFiniteError` where `mass` is not finite, or more than the codec can hold; nothing was
    sent.
    """
    if origin is not None:  # push-sum is linear, so it can mix the distances from the origin
        await ctx.compute(_add_weighted_, mass, origin, -1)
        await push_shares(ctx, round_, kind, mass, arcs, step=step)
        await ctx.compute(_add_weighted_, mass, origin, 1)
        return
    receivers = [b for a, b in arcs if a == ctx.worker]
    senders = [a for a, b in arcs if b == ctx.worker]
    tag = round_.tag(kind, step=step)
    split = await ctx.compute(lambda: mass.mul_(1 / (1 + len(receivers))).clone())
    share = await ctx.compute(PeerView, ctx, kind, split, exact_tail=1)
    if (kept := await ctx.compute(share.kept)) is not None:
        await ctx.compute(mass.add_, kept, alpha=len(receivers))
    transfers = [ctx.send(peer, tag, share.payload) for peer in receivers]
    until = ctx.now() + ctx.deadline
    # The receivers too: one that is behind may have no room for the share yet.
    with ctx.waiting_for(sorted({*senders, *receivers})):
        for peer in senders:
            timeout = max(until - ctx.now(), ctx.deadline * LAST_LOOK)
            try:
                theirs = await ctx.recv(peer, tag, timeout=timeout, read=share.decode)
                await ctx.compute(mass.add_, theirs)
            except CommError:
                ctx.record("shares_missed", 1.0)
                ctx.note_exchange(kind, peer, held=False)
            else:
                ctx.note_exchange(kind, peer, held=True)
        sent = f"{kind}, outgoing"  # a worker may receive shares, and never get rid of its own
        for peer, transfer in zip(receivers, transfers, strict=True):
            try:
                await transfer.delivered()
            except CommError as error:
                transfer.cancel()
                await ctx.compute(mass.add_, share.decoded)
                ctx.record("shares_taken_back", 1.0)
                ctx.note_exchange(sent, peer, held=False, cause=error)
            else:
                ctx.note_exchange(sent, peer, held=True)


def _add_weighted_(mass: Tensor, origin: Tensor, sign: int) -> None:
    if not mass.is_meta:
        mass[:-1].add_(origin, alpha=sign * float(mass[-1:].sum()))
