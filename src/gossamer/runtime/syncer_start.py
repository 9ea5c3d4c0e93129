"""The syncer of programs cannot build their model, so it fetches layout and weights from a learner.

A recipe's syncer does so too if the processes have built different initial weights.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.fetch import Fetcher, put_weights, serve
from gossamer.comm.syncers.messages import M, Metadata
from gossamer.comm.syncers.share import SyncerShare
from gossamer.comm.tasks import in_background
from gossamer.comm.transfers import announced
from gossamer.errors import PayloadCorrupt, PeerLost, TimedOut
from gossamer.methods.base import Method
from gossamer.runtime.context import WorkerContext
from gossamer.training.layout import ParameterLayout, Slot

PIECE_VALUES = 1 << 24  # bounds the memory of a transfer; each piece costs a round trip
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


def serving_syncers(
    ctx: WorkerContext, method: Method, state: MethodState | None
) -> AbstractContextManager[None]:
    """Let syncers fetch a learner's layout in this block, and its weights if it has a `state`."""
    replica = ctx.replica

    def weights() -> Tensor:  # the anchor is what the learner has last had from the syncers
        return getattr(state, "anchor", replica.parameters)

    return in_background(
        serve(
            ctx.outside_method(),
            None if state is None else weights,
            pieces_of(method, replica.layout),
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
        num_bytes = share.numel * vector.dtype.itemsize
        with announced(ctx, "fetching its first weights", num_bytes) as transfer:
            for index, piece in enumerate(pieces_of(method, layout)):
                if share.holds(piece):
                    weights = await self._ask(partial(Fetcher.fetch, fragment=index))
                    slices = [*filter(None, map(local, piece))]
                    await ctx.compute(put_weights, vector, slices, weights)
                    transfer.advance(weights.payload.nbytes)

    async def _ask(self, request: Callable[[Fetcher, int], Awaitable[M]]) -> M:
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
