"""A new syncer's fetch of the model's layout and first weights from the learners.

The syncer of programs cannot build their model. A recipe's syncer fetches too if the processes have
built different initial weights. If the weights have to cross a link, the default method's syncer
merges meanwhile (`gossamer.decoupled.storage.pending_weights`).
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.comm.checks import check_alike
from gossamer.comm.context import MethodState
from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.tasks import in_background
from gossamer.comm.transfers import announced
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.messages import Message, Metadata, NoWeights, Weights
from gossamer.decoupled.storage.pending_weights import PendingWeights
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.decoupled.storage.update_log import Stamp
from gossamer.decoupled.syncer import SyncerState
from gossamer.decoupled.updates.recovery import GlobalWeights, after_update
from gossamer.errors import PayloadCorrupt, PeerLost, TimedOut
from gossamer.methods.base import Method, state_of
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.ownership import repeated
from gossamer.runtime.transfer.fetch import REPEAT_S, Fetcher, WantedPiece, fetch_pieces, serve
from gossamer.training.layout import ParameterLayout, Slot, cut_slices, gather, length_of, scatter

PIECE_VALUES = 1 << 24  # bounds the memory of a transfer; each piece costs a round trip
_SMALL_PIECES = 16  # of a fragment, so that an answer waits behind about one of its own size
_SMALL_PIECES_MAX = 1024  # of a model; a receiver keeps a bounded number of parts for each sender
_SMALL_VALUES_LEAST = 4096
_PURPOSE = "fetching its first weights"
_DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}


def encode_layout(layout: ParameterLayout) -> Tensor:
    """Return a layout as the bytes of a JSON document."""
    slots = [asdict(slot) | {"dtype": str(slot.dtype)} for slot in layout.slots]
    return torch.frombuffer(bytearray(json.dumps(slots).encode()), dtype=torch.uint8)


def decode_layout(payload: Tensor) -> ParameterLayout:
    """Return the layout that `encode_layout` was given. Raises `PayloadCorrupt`."""
    slots = []
    try:
        for given in json.loads(bytes(payload.tolist())):
            fields: dict[str, Any] = {
                key: tuple(v) if isinstance(v, list) else v for key, v in given.items()
            }
            fields["dtype"] = _DTYPES[given["dtype"]]
            slots.append(Slot(**fields))
        is_contiguous = [s.offset for s in slots] == [0, *(s.end for s in slots[:-1])]
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise PayloadCorrupt(f"a worker has sent no valid layout: {error!r}") from None
    if not is_contiguous:
        raise PayloadCorrupt("a worker has sent a layout that is empty or has gaps")
    return ParameterLayout(tuple(slots))


def pieces_of(method: Method, layout: ParameterLayout) -> list[tuple[slice, ...]]:
    """Return the pieces in which a worker's weights are fetched; none spans two syncers' shares."""
    shares = [method.syncer_share(layout, index) for index in range(method.num_syncers)]
    whole = SyncerShare.whole(layout.numel)
    # Syncers that hold copies have equal shares.
    distinct = {repr(share.slices): share for share in (s or whole for s in shares or [None])}
    return [piece for share in distinct.values() for piece in share.pieces(PIECE_VALUES)]


class _SmallPiece(NamedTuple):
    """A piece that travels between merges: its `part` in a request, and its slices of the model."""

    part: int
    fragment: int
    slices: tuple[slice, ...]


def _small_pieces(ctx: WorkerContext, method: Method) -> list[_SmallPiece]:
    """Return the small pieces of all fragments, which are numbered after the `pieces_of`."""
    layout = ctx.replica.layout
    fragments = method.lent_fragments(layout)
    first = len(pieces_of(method, layout))
    pieces: list[_SmallPiece] = []
    for part in fragments:
        fitting = int(part.numel * ctx.rules.size_scale / _SMALL_VALUES_LEAST)
        count = max(1, min(_SMALL_PIECES, _SMALL_PIECES_MAX // len(fragments), fitting))
        size = -(-part.numel // count)
        for slices in filter(None, cut_slices(part.slices, [size] * count)):
            pieces.append(_SmallPiece(first + len(pieces), part.index, slices))
    return pieces


def postponed_weights(ctx: WorkerContext, method: Method) -> PendingWeights:
    """Return the fragments that a syncer can merge without weights: all its own, or none."""
    if not method.logs_updates(ctx.num_workers) or method.encoding(MethodState()).is_exact:
        return PendingWeights()
    fragments = method.lent_fragments(ctx.replica.layout)
    owners = repeated(ctx.owners(), len(fragments))
    return PendingWeights(f.index for f in fragments if f.numel and owners[f.index] == ctx.worker)


def serving_syncers(
    ctx: WorkerContext, method: Method, state: MethodState | None
) -> AbstractContextManager[None]:
    """Let syncers fetch a learner's layout in this block, and its weights if it has a `state`."""
    replica = ctx.replica

    def read(slices: Sequence[slice]) -> Tensor:
        # The anchor is what the learner has last had from the syncers.
        return gather(getattr(state, "anchor", replica.parameters), slices)

    small = {piece.part: piece for piece in _small_pieces(ctx, method)}
    pieces = pieces_of(method, replica.layout) + [piece.slices for piece in small.values()]

    def version(part: int) -> int:
        if part in small and isinstance(state, LearnerState):
            return state.anchor_version(small[part].fragment)
        return 0

    return in_background(
        serve(
            ctx.outside_method(),
            None if state is None else [partial(read, slices) for slices in pieces],
            version=version,
            metadata=lambda: Metadata(step=0, payload=encode_layout(replica.layout)),
            to_syncers=True,
        )
    )


class SyncerStart:
    """A new syncer's requests, which go to the `learners` in turn until one answers."""

    def __init__(self, ctx: WorkerContext, learners: Callable[[], Sequence[int]]) -> None:
        self._ctx = ctx
        self._learners = learners
        self._turn = ctx.syncers.index(ctx.worker)  # not all syncers begin with the same learner

    async def fetch_layout(self) -> tuple[ParameterLayout, int]:
        """Return the model's layout, and the learner that has sent it."""
        answer = await self._ask(Fetcher.metadata)
        return decode_layout(answer.payload), answer.sender

    async def fetch_weights(self, method: Method, vector: Tensor) -> None:
        """Fetch this syncer's share into a vector of that share, or of the whole model."""
        ctx, layout = self._ctx, self._ctx.replica.layout
        whole = SyncerShare.whole(layout.numel)
        share = method.syncer_share(layout, ctx.syncers.index(ctx.worker)) or whole
        local = (whole if len(vector) == layout.numel else share).local
        wanted = [
            WantedPiece(index, vector, [*filter(None, map(local, piece))])
            for index, piece in enumerate(pieces_of(method, layout))
            if share.holds(piece)
        ]

        async def fetch(part: int) -> Weights:
            return await self._ask(partial(Fetcher.fetch, fragment=part))

        await fetch_pieces(ctx, fetch, wanted, _PURPOSE)

    async def fetch_pending(self, method: Method, state: MethodState) -> None:
        """Fetch the context's `pending_weights` into the state of a syncer, which merges on."""
        ctx = self._ctx
        pending = ctx.pending_weights
        if not pending:
            return
        state = state_of(SyncerState, state)
        layout = ctx.replica.layout
        fragments = [part for part in method.lent_fragments(layout) if part.index in pending]
        share = method.syncer_share(layout, ctx.syncers.index(ctx.worker))
        if share is not None and len(state.point) < layout.numel:
            fragments = list(map(share.placed, fragments))
        pieces = _small_pieces(ctx, method)
        num_bytes = sum(part.numel for part in fragments) * state.point.dtype.itemsize
        remedy = "it merges meanwhile, but no site can join or return until then"
        with announced(ctx, _PURPOSE, num_bytes, blocks=False, remedy=remedy) as transfer:
            for part in fragments:
                pending.fetched = part.index
                own = [piece for piece in pieces if piece.fragment == part.index]
                while part.index in pending:
                    received: list[Weights] = []
                    for piece in own:
                        if received and part.index not in pending:  # another syncer has it now
                            break
                        received.append(await self._fetch_small(piece, state))
                        transfer.advance(received[-1].payload.nbytes)
                    await ctx.compute(_complete, ctx, state, part, received)
                    self._turn += 1  # the learners share the load

    async def _fetch_small(self, piece: _SmallPiece, state: SyncerState) -> Weights:
        """Return a piece of a version from which the kept updates lead on."""
        kept = self._ctx.pending_weights.updates(piece.fragment)
        oldest = kept[0].base_version if kept else int(state.versions[piece.fragment])
        request = partial(Fetcher.fetch, fragment=piece.part, min_version=max(0, oldest))
        while True:
            weights = await self._ask(request)
            try:
                if not isinstance(weights, NoWeights):
                    check_alike(weights.payload, state.point[: length_of(piece.slices)])
                    return weights
            except PayloadCorrupt as error:
                self._ctx.warn_of(weights.sender, error)
            self._turn += 1
            await asyncio.sleep(REPEAT_S)

    async def _ask[M: Message](self, request: Callable[[Fetcher, int], Awaitable[M]]) -> M:
        ctx, seen = self._ctx, 0
        while True:
            while not (learners := self._learners()):
                seen = await ctx.mail(seen)
            learner = learners[self._turn % len(learners)]
            try:
                return await request(Fetcher(ctx, self._learners, ctx.deadline), learner)
            except PeerLost:
                continue
            except TimedOut:
                self._turn += 1
                text = f"worker {learner} has not sent its model in {ctx.deadline:g} s"
                ctx.warn_once(f"model not sent {learner}", text)


def _complete(
    ctx: WorkerContext, state: SyncerState, part: Fragment, pieces: Sequence[Weights]
) -> None:
    """Give a pending fragment its weights, unless a piece has a version of another syncer process.

    An update changes each value on its own, so each piece can enter the replay at its version.
    """
    pending = ctx.pending_weights
    versions = {piece.version for piece in pieces}
    updates = pending.updates(part.index, since=min(versions))
    newest = int(state.versions[part.index])
    reached = [*(update.base_version for update in updates), newest]
    if part.index not in pending or not versions.issubset(reached):
        return
    places = cut_slices(part.slices, [len(piece.payload) for piece in pieces])

    def put_pieces(version: int) -> None:
        for piece, slices in zip(pieces, places, strict=True):
            if piece.version == version:
                scatter(state.point, slices, piece.payload)

    history = GlobalWeights(ctx, state.point, state.versions.clone())
    for update, version in zip(updates, reached[1:], strict=True):
        put_pieces(update.base_version)
        history.versions[part.index] = update.base_version
        weights, result = after_update(ctx.encoding, state.point, part, update.payload)
        if update.base_version >= max(versions):  # all pieces are in, so the log can take over
            stamps = history.stamp(part), Stamp(version, result)
            history.note_update(part, *stamps, update.payload, weights)
        history.put(part, weights, version)
    put_pieces(newest)
    pending.discard(part.index)
