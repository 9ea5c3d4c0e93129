"""The transfer of weights from a peer, outside the method and on no tape.

A new syncer fetches from a learner; a joiner, and a learner that is stale at the run's end, from
the syncers; a late site from a finished worker. Each fragment comes with its version, so merges go
on meanwhile. Of the global weights only missed updates travel (`decoupled.updates.recovery`).

Weights that do not change meanwhile, a run's first or its last ones, go in *pieces*: a peer passes
them to `serve`, and the other process calls `fetch_pieces`. Sites that load the same pretrained
model often differ only in a new head, or in the rows of added tokens. So they compare the digests
of their `tensor_pieces`, and then those of the `blocks_in` each piece that differs. Any vector may
be sharded.
"""

from collections.abc import Awaitable, Callable, Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.transfers import WeightTransfer, announced
from gossamer.decoupled.letters import LOST, LetterContext
from gossamer.decoupled.messages import (
    Fetch,
    FetchMetadata,
    Message,
    Metadata,
    NoWeights,
    Weights,
    read,
    send,
)
from gossamer.decoupled.updates.recovery import CATCHING_UP, GlobalWeights
from gossamer.errors import PayloadCorrupt, PeerLost, TimedOut
from gossamer.training.layout import ParameterLayout, length_of, merge, scatter
from gossamer.training.sharding.crc import crc32

REPEAT_S = 0.25  # between two copies of a message, of which the receiver takes only one
_BEYOND_ALL_VERSIONS = 2**62
_GAINING = 0.75  # of the bytes of the pass before
_ATTEMPTS_MAX = 4  # each failure rules out a damaged entry of a log
PIECE_VALUES = 1 << 24  # bounds the memory of a transfer

_GROUPS_MAX = 1024  # of tensors; a receiver keeps a bounded number of parts for each sender
_BLOCKS_MAX = 64  # in a piece; each digest costs a sharded site a round trip to its ranks
_BLOCK_VALUES_MIN = 1024  # so that the digests are under a hundredth of the values' bytes
_BATCH_PIECES = 16  # are asked for at once, as each request costs a round trip
_BATCH_BYTES = 8 << 20  # within any receiver's room for unread messages


@dataclass(frozen=True)
class Fetcher:
    """The side that asks. Its calls raise `PeerLost` or `TimedOut` if no answer comes.

    Args:
        present: returns the peers that can answer now.
        timeout_s: the longest silence of a peer; a transfer may take longer.
    """

    ctx: LetterContext
    present: Callable[[], Container[int]]
    timeout_s: float

    async def fetch(self, peer: int, fragment: int, min_version: int = 0) -> Weights:
        """Return a peer's weights of a fragment; `NoWeights` if they are before `min_version`."""
        request = Fetch(step=0, part=fragment, min_version=min_version)
        return await self._ask(peer, request, (Weights, NoWeights))

    async def version(self, peer: int, fragment: int) -> int:
        """Return the version that a peer has of a fragment."""
        return (await self.fetch(peer, fragment, _BEYOND_ALL_VERSIONS)).version

    async def catch_up(
        self, weights: GlobalWeights, fragments: Sequence[Fragment], peers: Sequence[int]
    ) -> None:
        """Bring these fragments of `weights` to the versions of their `peers`, which may merge on.

        Further passes fetch the merges of that time, as long as they gain on them. Also raises
        `PayloadCorrupt`.

        Args:
            peers: the one to ask for each fragment of the model.
        """
        num_bytes = await self.missed_bytes(weights, fragments, peers)
        by_peer: dict[int, list[Fragment]] = {}
        for part in fragments:
            by_peer.setdefault(peers[part.index], []).append(part)
        with announced(self.ctx, CATCHING_UP, num_bytes) as transfer:
            while True:
                # From all peers at once, as each one's link also carries its merges.
                async with self.ctx.task_group() as tasks:
                    for peer, parts in by_peer.items():
                        tasks.start(self._update_all(weights, parts, peer, transfer))
                previous_bytes = num_bytes
                num_bytes = await self.missed_bytes(weights, fragments, peers)
                if not 0 < num_bytes < _GAINING * previous_bytes:
                    return
                transfer.expect(num_bytes)

    async def missed_bytes(
        self, weights: GlobalWeights, fragments: Sequence[Fragment], peers: Sequence[int]
    ) -> int:
        """Return the bytes that the first pass of `catch_up` would fetch now."""
        async with self.ctx.task_group() as tasks:
            sizes = [tasks.start(self._size(weights, f, peers[f.index])) for f in fragments]
        return sum(size.result() for size in sizes)

    async def _size(self, weights: GlobalWeights, part: Fragment, peer: int) -> int:
        held = await weights.held(part)
        request = Fetch(step=0, part=part.index, min_version=_BEYOND_ALL_VERSIONS, held=held)
        return (await self._ask(peer, request, (NoWeights,))).num_bytes

    async def _update_all(
        self, weights: GlobalWeights, parts: Sequence[Fragment], peer: int, transfer: WeightTransfer
    ) -> None:
        """Fetch a peer's fragments one after the other."""
        for index, part in enumerate(parts):
            received_bytes = await self._update(weights, part, peer)
            transfer.advance(received_bytes)
            if received_bytes >= weights.num_bytes(part):
                await self._keep_up(weights, parts[:index], peer)

    async def _keep_up(self, weights: GlobalWeights, parts: Sequence[Fragment], peer: int) -> None:
        """Fetch the updates that have come during a snapshot, before the peer has to drop them."""
        for part in parts:
            if 0 < await self._size(weights, part, peer) < weights.num_bytes(part):
                await self._update(weights, part, peer)

    async def _update(self, weights: GlobalWeights, part: Fragment, peer: int) -> int:
        """Fetch one fragment, and return the reply's bytes."""
        for attempts_left in reversed(range(_ATTEMPTS_MAX)):
            held = await weights.held(part) if attempts_left else ()
            request = Fetch(step=0, part=part.index, min_version=0, held=held)
            reply = await self._ask(peer, request, (Weights, NoWeights))
            if reply.version == LOST:
                raise PeerLost("a syncer has lost its weights")
            values = await weights.weights_in(part, reply)
            if values is not None:
                await self.ctx.compute(weights.put, part, values, reply.version)
                return reply.payload.nbytes
        raise PayloadCorrupt(f"peer {peer} has sent no weights that fit this model")

    async def metadata(
        self, peer: int, min_version: int = 0, generation: int | None = None
    ) -> Metadata:
        """Return a peer's metadata; an empty one of version `LOST` if the peer has no such."""
        request = FetchMetadata(step=0, min_version=min_version, generation=generation)
        return await self._ask(peer, request, (Metadata,))

    async def _ask[M: Message](self, peer: int, request: Message, answers: Sequence[type[M]]) -> M:
        ctx, seen = self.ctx, 0
        keys = {(peer, expected.kind, request.part) for expected in answers}
        heard_s = asked_s = repeat_at_s = ctx.now()
        first_step = step_at(asked_s)
        while True:
            for expected in answers:
                answer = read(ctx, expected, peer, request.part)
                if answer is not None and answer.step >= first_step:
                    return answer
            now_s = ctx.now()
            if peer not in self.present():
                raise PeerLost("the process that has the weights is gone")
            if keys.intersection(ctx.arriving()):
                heard_s = now_s
            elif now_s > heard_s + self.timeout_s:
                raise TimedOut(f"no answer has come in {self.timeout_s:g} s")
            elif now_s >= repeat_at_s:
                if heard_s > asked_s or now_s > asked_s + ctx.deadline:
                    asked_s = now_s  # the answer is lost, and only a new request gets another
                send(ctx, peer, replace(request, step=step_at(asked_s)))
                repeat_at_s = now_s + REPEAT_S
            seen = await ctx.mail(seen, REPEAT_S)


def step_at(time_s: float) -> int:
    """Return the `step` of a message that is ordered by its sender's clock."""
    return round(time_s * 1e9)


async def serve(
    ctx: LetterContext,
    parts: Sequence[Callable[[], Tensor]] | None,
    *,
    version: Callable[[int], int] = lambda fragment: 0,
    metadata: Callable[[], Metadata | None] = lambda: None,
    to_syncers: bool = False,
) -> None:
    """Answer the workers' `Fetcher`s, or else the syncers'; never returns.

    Args:
        parts: each returns a copy of its values; None leaves requests for them waiting.
    """

    def weights_for(request: Fetch) -> Weights:  # one `compute`, so that no merge comes between
        step, p = request.step, request.part
        assert parts is not None
        held = version(p) if p < len(parts) else LOST
        if held < request.min_version:
            return NoWeights(step=step, part=p, version=held)
        return Weights(step=step, part=p, version=held, payload=parts[p]())

    await _answer_requests(
        ctx, None if parts is None else weights_for, metadata, to_syncers=to_syncers
    )


async def serve_global(
    ctx: LetterContext,
    weights: GlobalWeights,
    fragments: Sequence[Fragment],
    metadata: Callable[[], Metadata | None] = lambda: None,
) -> None:
    """Answer the workers' `Fetcher`s with what they lack of the global weights; never returns."""

    def weights_for(request: Fetch) -> Weights:
        step = request.step
        p = request.part
        version = int(weights.versions[p]) if p < len(fragments) else LOST
        if version == LOST or weights.is_pending(fragments[p]):
            return NoWeights(step=step, part=p, version=LOST)
        if version < request.min_version:
            num_bytes = weights.reply_bytes(fragments[p], request.held)
            return NoWeights(step=step, part=p, version=version, num_bytes=num_bytes)
        payload, replay = weights.reply(fragments[p], request.held)
        weights.note_held(fragments[p], {request.sender: version})
        return Weights(step=step, part=p, version=version, payload=payload, replay=replay)

    await _answer_requests(ctx, weights_for, metadata, to_syncers=False)


async def serve_payloads(
    ctx: LetterContext, payloads: Mapping[int, Tensor], version: Callable[[], int]
) -> None:
    """Answer the workers' `Fetcher`s with payloads that do not change; never returns.

    Nothing is copied, so no answer waits for this process's arithmetic.
    """

    def weights_for(request: Fetch) -> Weights:
        step = request.step
        p = request.part
        if p not in payloads or version() < request.min_version:
            return NoWeights(step=step, part=p, version=version())
        return Weights(step=step, part=p, version=version(), payload=payloads[p])

    seen = 0
    while True:
        seen = await ctx.mail(seen)
        for peer, kind, part in ctx.arrived():
            is_request = kind == Fetch.kind and peer not in ctx.syncers
            if is_request and (request := read(ctx, Fetch, peer, part)):
                send(ctx, peer, weights_for(request))


async def _answer_requests(
    ctx: LetterContext,
    weights_for: Callable[[Fetch], Weights] | None,
    metadata: Callable[[], Metadata | None],
    *,
    to_syncers: bool,
) -> None:
    def metadata_for(request: FetchMetadata) -> Metadata:
        held = metadata()
        is_wanted = held and request.generation in (None, *held.origin[1:2])
        if held is None or not is_wanted or held.version < request.min_version:
            return Metadata(step=request.step, version=LOST)
        return replace(held, step=request.step)

    seen = 0
    while True:
        seen = await ctx.mail(seen)
        for peer, kind, part in ctx.arrived():
            if (peer in ctx.syncers) != to_syncers:
                continue
            if kind == Fetch.kind and weights_for and (request := read(ctx, Fetch, peer, part)):
                send(ctx, peer, await ctx.compute(weights_for, request))
            elif kind == FetchMetadata.kind and (asked := read(ctx, FetchMetadata, peer)):
                send(ctx, peer, metadata_for(asked))


class WantedPiece(NamedTuple):
    """A piece to fetch: its `part` in a request, and the slices of a vector that it fills.

    Args:
        check: a span of the vector, and the digest that this must have afterwards.
    """

    part: int
    vector: Tensor
    slices: Sequence[slice]
    check: tuple[slice, str] | None = None

    @property
    def num_bytes(self) -> int:
        """The size of its values."""
        return length_of(self.slices) * self.vector.dtype.itemsize

    def put(self, weights: Weights) -> None:
        """Write a peer's answer to the vector. Raises `PayloadCorrupt`."""
        peer = f"peer {weights.sender}"
        form = (length_of(self.slices),), self.vector.dtype
        if (weights.payload.shape, weights.payload.dtype) != form:
            raise PayloadCorrupt(f"{peer} has sent no weights that fit this model")
        scatter(self.vector, self.slices, weights.payload)
        if self.check is not None:
            span, digest = self.check
            if digest_of(self.vector[span]) != digest:
                raise PayloadCorrupt(f"{peer} has sent other weights than its digests describe")


def tensor_pieces(layout: ParameterLayout) -> list[slice]:
    """Return a slice for each tensor; large ones are cut, and of very many, neighbours joined."""
    group_size = max(1, -(-len(layout.slots) // _GROUPS_MAX))
    pieces = []
    for first in range(0, len(layout.slots), group_size):
        group = layout.slots[first : first + group_size]
        end = group[-1].end
        starts = range(group[0].offset, end, PIECE_VALUES)
        pieces += [slice(start, min(start + PIECE_VALUES, end)) for start in starts]
    return pieces


def blocks_in(piece: slice) -> list[slice]:
    """Return the slices in which a piece that differs is compared."""
    size = max(_BLOCK_VALUES_MIN, -(-length_of([piece]) // _BLOCKS_MAX))
    starts = range(piece.start, piece.stop, size)
    return [slice(start, min(start + size, piece.stop)) for start in starts]


def chosen_blocks(piece: slice, indices: Collection[int]) -> tuple[slice, ...]:
    """Return some of the `blocks_in` a piece, with neighbours joined."""
    return merge(block for index, block in enumerate(blocks_in(piece)) if index in indices)


def digest_of(values: Tensor) -> str:
    """Return a digest of checksums, which a site's ranks compute on their own ranges."""
    if values.is_meta:
        return ""
    return f"{crc32(values):08x}{checksum(values):016x}"


def digests_of(vector: Tensor, pieces: Sequence[slice]) -> list[str]:
    """Return the digest of each piece of a vector."""
    return [digest_of(vector[span]) for span in pieces]


def differing(own: Sequence[str], theirs: Sequence[str]) -> list[int]:
    """Return the indices of the digests that differ. Raises `PayloadCorrupt` for another number."""
    if len(theirs) != len(own):
        raise PayloadCorrupt(f"a peer has {len(theirs)} digests of its weights, not {len(own)}")
    return [index for index, digest in enumerate(own) if digest != theirs[index]]


async def fetch_pieces(
    ctx: LetterContext,
    fetch: Callable[[int], Awaitable[Weights]],
    wanted: Sequence[WantedPiece],
    purpose: str,
    remedy: str = "",
) -> None:
    """Fetch pieces into their vectors. Raises `PayloadCorrupt`, and the errors of `fetch`.

    Args:
        fetch: returns the part of this number, from whichever peer; see `fetch.Fetcher`.
        purpose, remedy: see `announced`.
    """

    async def take(piece: WantedPiece) -> None:
        await ctx.compute(piece.put, await fetch(piece.part))
        transfer.advance(piece.num_bytes)

    num_bytes = sum(piece.num_bytes for piece in wanted)
    with announced(ctx, purpose, num_bytes, remedy=remedy) as transfer:
        for batch in _batches(wanted):
            async with ctx.task_group() as tasks:
                for piece in batch:
                    tasks.start(take(piece))


def _batches(pieces: Sequence[WantedPiece]) -> Iterator[list[WantedPiece]]:
    batch: list[WantedPiece] = []
    for piece in pieces:
        num_bytes = piece.num_bytes + sum(earlier.num_bytes for earlier in batch)
        is_full = len(batch) == _BATCH_PIECES or num_bytes > _BATCH_BYTES
        if batch and is_full:
            yield batch
            batch = []
        batch.append(piece)
    if batch:
        yield batch
