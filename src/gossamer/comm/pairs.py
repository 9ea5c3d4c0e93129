"""Averages of two workers."""

from collections.abc import Sequence

from torch import Tensor

from gossamer.comm.context import Context, Read, Round
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.comm.mixing.matchings import partner_of, random_matching
from gossamer.comm.shown import PeerView
from gossamer.core.tensors.values import as_one_call
from gossamer.errors import CommError
from gossamer.training.layout import blocks_of
from gossamer.training.sharding import elementwise


def random_partner(ctx: Context, round_: Round, name: str = "mix") -> int | None:
    """Return this worker's random partner in a round; the pairing is mutual.

    The pairs are drawn from the round's members, anew in each round and for each `name`. With an
    odd number of members one gets None.
    """
    pairs = random_matching(ctx.seed, round_.index, round_.members.workers, name)
    return partner_of(ctx.worker, pairs)


async def average_pair(
    ctx: Context,
    round_: Round,
    kind: str,
    values: Tensor,
    partner: int | None,
    *,
    parts: int = 1,
    origin: Tensor | None = None,
) -> bool:
    """Average `values` with `partner`'s in place; on any failure both keep their own.

    One full-duplex exchange. Commits only where the peer's payload has arrived here and ours was
    accepted there. Returns whether the values were mixed; True where there is no partner.

    With a codec each moves by half of the decoded difference: `x + (Q(y) - Q(x)) / 2`. Then
    the sum is conserved (to rounding), and the two differ by the compression error. With
    `ctx.data_weights` each moves by the other's share, which conserves the weighted sum.

    Args:
        kind: what the bytes are for, in the ledger; the same at both ends.
        partner: a worker that names this one as its partner too; see `random_partner`.
        parts: see `PeerView`.
        origin: see `PeerView`.
    """
    if partner is None:
        return True
    mine = await ctx.compute(PeerView, ctx, kind, values, parts=parts, origin=origin)
    theirs = await _exchange(ctx, round_, kind, mine.payload, partner, read=mine.accept)
    if theirs is None:
        return False
    shares = shares_among(ctx.data_weights, (ctx.worker, partner))
    await ctx.compute(_average_with, mine, theirs, shares)
    return True


async def partners_values(
    ctx: Context,
    round_: Round,
    kind: str,
    values: Tensor,
    partner: int,
    *,
    parts: int = 1,
    origin: Tensor | None = None,
) -> Tensor | None:
    """Exchange values with `partner` and return the partner's; None if the exchange failed.

    The first half of `average_pair`, for a mix that is hidden behind training: `average_` then
    follows when nobody reads `values` any longer, and they need no copy. For the result with a
    codec see `PeerView.of_peer`.
    """
    mine = await ctx.compute(PeerView, ctx, kind, values, parts=parts, origin=origin)
    return await _exchange(ctx, round_, kind, mine.payload, partner, read=mine.of_peer)


async def _exchange(
    ctx: Context, round_: Round, kind: str, payload: Tensor, partner: int, *, read: Read
) -> Tensor | None:
    """Return the partner's payload as it is read; None unless both have arrived."""
    tag = round_.tag(kind)
    transfer = ctx.send(partner, tag, payload)
    try:
        theirs = await ctx.recv(partner, tag, read=read)
        await transfer.delivered()
    except CommError as error:
        transfer.cancel()
        ctx.note_exchange(kind, partner, held=False, cause=error)
        return None
    ctx.note_exchange(kind, partner, held=True)
    return theirs


@elementwise()
def average_(values: Tensor, theirs: Tensor, shares: Sequence[float] | None = None) -> None:
    """Write `(x + y) / 2` to `values`, with the same bits at both ends; or the mean by `shares`."""
    if not values.is_meta:  # nothing to compute, and torch works out shapes at length
        for mine, other in blocks_of(values, theirs):
            if shares is None:
                mine.add_(other).mul_(0.5)
            else:
                mine.lerp_(other, shares[1])


@as_one_call
def _average_with(mine: PeerView, accepted: Tensor, shares: Sequence[float] | None) -> None:
    for own, theirs in mine.blocks_with(accepted):
        average_(own, theirs, shares)
