"""The messages of one step of a collective, from all peers within one deadline."""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from torch import Tensor

from gossamer.comm.checks import ShapeCheck
from gossamer.comm.context import Context, Read, Transfer
from gossamer.comm.segments import Flight
from gossamer.comm.tags import Tag
from gossamer.errors import (
    CommError,
    OutOfSync,
    PayloadCorrupt,
    PayloadInvalid,
    PayloadNotFinite,
    PeerLost,
    TimedOut,
)

LAST_LOOK = 0.01  # deadlines: the least time that is given to a message


@dataclass
class Missed:
    """The peers whose messages an attempt could not use; the sets are for membership tests only."""

    late: set[int] = field(default_factory=set)  # have let a deadline pass
    invalid: set[int] = field(default_factory=set)  # have sent something else than was due
    later_round: OutOfSync | None = None  # one of these seems to be in a later round
    gone: list[int] = field(default_factory=list)  # have left the round, or this epoch of it


async def receive_contributions(
    ctx: Context,
    flight: Flight,
    allowed: tuple[int, ...],
    *,
    missed: Missed | None = None,
    unread: bool = False,
) -> dict[int, Tensor]:
    """Return the contributions of `allowed` workers to this worker's chunk, its own included.

    Args:
        unread: check only their shape and type.
    """
    peers = [w for w in flight.transfers if w in allowed]
    mine = flight.chunks[ctx.worker]
    read = mine.accept if mine.goes_by_blocks else mine.read
    reads = dict.fromkeys(peers, ShapeCheck(mine.values) if unread else read)
    received = await receive_all(ctx, flight.tag, reads, flight.transfers, missed=missed)
    return {ctx.worker: mine.source, **received}


async def receive_all(
    ctx: Context,
    tag: Tag,
    reads: Mapping[int, Read],
    transfers: Mapping[int, Transfer] | None = None,
    *,
    missed: Missed | None = None,
    believed: Container[int] = (),
) -> dict[int, Tensor]:
    """Return the payloads of peers, without those that are lost, damaged or late.

    All share one deadline, which is not spent once for each late peer.

    Args:
        reads: by peer, what checks and decodes its payload.
        transfers: this worker's to these peers; cancelled where nothing comes in return.
        missed: the failures of earlier messages of this attempt; new ones are added.
        believed: raise `OutOfSync` if one of these is in a later round, instead of leaving it out.
    """
    received: dict[int, Tensor] = {}
    missed = missed or Missed()
    until = ctx.now() + ctx.deadline
    for peer, read in reads.items():
        left = 0.0 if peer in missed.late else until - ctx.now()
        timeout = max(left, ctx.deadline * LAST_LOOK)
        try:
            received[peer] = await ctx.recv(peer, tag, timeout=timeout, read=read)
        except CommError as error:
            if isinstance(error, OutOfSync):
                if peer in believed:
                    raise
                missed.later_round = error
            # Contributions only: a mean may overflow without any fault of its owner.
            is_nan = isinstance(error, PayloadNotFinite) and transfers is not None
            if isinstance(error, TimedOut):
                missed.late.add(peer)
            elif isinstance(error, PeerLost):
                missed.gone.append(peer)
            elif is_nan or isinstance(error, PayloadInvalid | OutOfSync):  # no link does that
                missed.invalid.add(peer)
            # A faulty peer must get this payload, or it would report this worker as lost to all.
            if transfers is not None and not isinstance(error, PayloadCorrupt | OutOfSync):
                transfers[peer].cancel()
    return received
