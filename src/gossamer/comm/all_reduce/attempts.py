"""One attempt at an all-reduce: the exchange before its vote, and the adoption after it.

Transports refuse values that are not finite. A first attempt on a long vector looks for them again
only in the means, while these are in the cache, and votes against such a result. Later attempts
read each message first, so that its sender can be named.

The messages of one step of a collective are received from all peers within one deadline.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from torch import Tensor

from gossamer.comm.all_reduce.segments import Flight, Pipeline, average_chunk
from gossamer.comm.checks import Digest, ShapeCheck
from gossamer.comm.coding import Averaged, EncodedVector
from gossamer.comm.context import Context, Read, Transfer
from gossamer.comm.traffic import Tag
from gossamer.errors import (
    CommError,
    OutOfSync,
    PayloadCorrupt,
    PayloadInvalid,
    PayloadNotFinite,
    PeerLost,
    TimedOut,
)
from gossamer.training.layout import new_like
from gossamer.training.sharding import ShardedTensor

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


class _Attempt:
    """The findings of an attempt, for the vote.

    Attributes:
        is_intact: every message so far was usable, and none of this worker's is known to be lost.
        checksums: by owner, the checksum of the means that were taken.
        sent: by segment, the transfers of this worker's mean.
    """

    def __init__(
        self, ctx: Context, tag: Tag, members: tuple[int, ...], pipeline: Pipeline, missed: Missed
    ) -> None:
        self._ctx = ctx
        self._tag = tag
        self._members = members
        self._pipeline = pipeline
        self._missed = missed
        self._peers = [worker for worker in members if worker != ctx.worker]
        first = pipeline.segments[0]
        is_costly_to_read = first.goes_by_blocks or isinstance(first.values, ShardedTensor)
        self._checks_means = is_costly_to_read and not (first.pieces or tag.attempt)
        self._kept: list[tuple[Flight, Averaged]] = []  # own means that `adopt` needs
        self._digests: list[tuple[int, Digest]] = []  # with their owners
        self.is_intact = True
        self.checksums: dict[int, list[int]] = {owner: [] for owner in members}
        self.sent: list[dict[int, Transfer]] = []

    async def _receive(self, index: int) -> tuple[Flight, dict[int, Tensor]]:
        """Return a segment's flight, and the contributions to this worker's chunk."""
        flight = await self._pipeline.advance(index, self._members)
        received = await receive_contributions(
            self._ctx, flight, self._members, missed=self._missed, unread=self._checks_means
        )
        self.is_intact &= len(received) == len(self._members)
        return flight, received

    def _note(self, owner: int, digest: Digest) -> None:
        self.is_intact &= digest.is_finite
        self._digests.append((owner, digest))

    async def _collect_digests(self) -> None:
        """Note the checksums; a site waits for its ranks only now."""
        if pending := [digest for _, digest in self._digests if digest.is_pending]:
            await self._ctx.compute(_collect, pending)
        for owner, digest in self._digests:
            self.is_intact &= digest.is_finite
            self.checksums[owner].append(digest.checksum)


def _collect(digests: list[Digest]) -> None:
    for digest in digests:
        digest.collect()


class TwoPhaseAttempt(_Attempt):
    """Contributions go to the owners of their chunks, which send the means back."""

    async def exchange(self) -> None:
        """Average all segments."""
        count = len(self._pipeline)
        taken = 0
        for index in range(count):
            await self._send_mean(index)
            if index - taken >= self._pipeline.lag:
                await self._take_means(taken)
                taken += 1
        for index in range(taken, count):
            await self._take_means(index)
        await self._collect_digests()

    async def adopt(self) -> None:
        """After the vote: feed the encoding errors back, if the coding does that."""
        for flight, mean in self._kept:
            await self._ctx.compute(flight.feed_back, self._ctx.worker, mean)

    async def _send_mean(self, index: int) -> None:
        ctx = self._ctx
        flight, received = await self._receive(index)
        digest = Digest(flight.chunks[ctx.worker].values, checks_finite=self._checks_means)
        mean = await average_chunk(ctx, flight, received, digest)
        self._note(ctx.worker, digest)
        if mean.exact is not None:
            self._kept.append((flight, mean))
        tag = self._tag._replace(phase=1, segment=index)
        self.sent.append({peer: ctx.send(peer, tag, mean.payload) for peer in self._peers})

    async def _take_means(self, index: int) -> None:
        flight = self._pipeline.flights[index]
        chunks = {peer: flight.chunks[peer] for peer in self._peers}
        reads: dict[int, Read] = {
            peer: ShapeCheck(chunk.values) if self._checks_means else chunk.accept
            for peer, chunk in chunks.items()
        }
        tag = self._tag._replace(phase=1, segment=index)
        means = await receive_all(self._ctx, tag, reads, missed=self._missed)
        self.is_intact = self.is_intact and len(means) == len(reads) and await flight.has_arrived()
        if self.is_intact:
            await self._ctx.compute(self._take, chunks, means)

    def _take(self, chunks: dict[int, EncodedVector], means: dict[int, Tensor]) -> None:
        for owner, chunk in chunks.items():
            digest = Digest(chunk.values, checks_finite=self._checks_means)
            chunk.take(means.pop(owner), digest)
            self._note(owner, digest)


class OnePhaseAttempt(_Attempt):
    """Two workers send each other their values, and both compute the mean.

    A mean can replace its segment only when the peer has that. The last means stay where the peer's
    values were until after the vote, so that the vote waits for no acknowledgement.
    """

    async def exchange(self) -> None:
        """Average all segments."""
        for index in range(len(self._pipeline)):
            await self._average(index)
        await self._collect_digests()

    async def adopt(self) -> None:
        """After the vote: write the last means to their segments."""
        for flight, _ in self._kept:
            await flight.has_arrived()  # however it ends, the memory is this worker's again
        await self._ctx.compute(self._write_kept)

    async def _average(self, index: int) -> None:
        flight, received = await self._receive(index)
        is_kept = index >= len(self._pipeline) - self._pipeline.lag
        self.is_intact = self.is_intact and (is_kept or await flight.has_arrived())
        if not self.is_intact:
            return
        out = mine = received[self._ctx.worker]
        theirs = received[self._peers[0]]
        if is_kept and (not isinstance(mine, ShardedTensor) or mine.lies_like(theirs)):
            out = theirs
        elif is_kept:  # the peer's values lie on other ranks of this site
            out = await self._ctx.compute(new_like, mine)
        digest = Digest(out, checks_finite=True)  # no peer will see a mean that has overflowed
        mean = await average_chunk(self._ctx, flight, received, digest, out=out)
        self._note(self._members[0], digest)
        if is_kept:
            self._kept.append((flight, mean))

    def _write_kept(self) -> None:
        while self._kept:
            flight, mean = self._kept.pop()
            flight.chunks[self._ctx.worker].take(mean.payload)
