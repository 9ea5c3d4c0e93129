"""The transfer of weights from a peer, outside the method and on no tape.

A new syncer fetches from a learner; a joiner, and a learner that is stale at the run's end, from
the syncers; a late site from a finished worker. Each fragment comes with its version, so merges go
on meanwhile. Of the global weights only missed updates travel (`decoupled.updates.recovery`).
"""

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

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

REPEAT_S = 0.25  # between two copies of a message, of which the receiver takes only one
_BEYOND_ALL_VERSIONS = 2**62
_GAINING = 0.75  # of the bytes of the pass before
_ATTEMPTS_MAX = 4  # each failure rules out a damaged entry of a log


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
