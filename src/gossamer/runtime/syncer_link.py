"""A learner that joins or resumes should not wait for a donor, so it starts from the syncers.

It fetches their weights, and the newest `remainder` that the learners have sent them. This module
has both sides of that, and a learner's other messages to its syncers outside the method.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.fetch import REPEAT_S, Fetcher, put_weights, serve, step_at
from gossamer.comm.syncers.letters import LOST, Mail
from gossamer.comm.syncers.messages import Message, Metadata, Remainder, send
from gossamer.comm.syncers.shards import in_charge
from gossamer.comm.syncers.share import SyncerShare
from gossamer.comm.syncers.syncer import SyncerState
from gossamer.errors import PeerLost, TimedOut
from gossamer.membership.protocol import Entry, View
from gossamer.methods.base import Method
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.remainder import (
    Loan,
    NewestRemainder,
    as_joiner,
    read_remainder,
    remainder_of,
    with_remainder,
)

_SMALL_BYTES = 1 << 20  # a larger remainder is sent by one learner, in rounds that are saved
_TAKING = "taking the syncers' state"


def syncers_of(ctx: WorkerContext, method: Method, nearest: int | None = None) -> list[int]:
    """Return the syncer from which a learner fetches each fragment; of copies, the `nearest`."""
    syncers = (nearest or in_charge(ctx, ctx.worker),) if ctx.spec.beside else ctx.syncers
    return [syncers[f.index % len(syncers)] for f in method.lent_fragments(ctx.replica.layout)]


async def serve_learners(
    ctx: WorkerContext,
    method: Method,
    state: MethodState,
    remainder: NewestRemainder,
    share: SyncerShare | None = None,
) -> None:
    """Let learners fetch from a syncer, whose state may hold only a `share` of the model."""
    if isinstance(state, SyncerState):
        parts = method.lent_fragments(ctx.replica.layout)
        await serve(
            ctx.outside_method(),
            lambda: state.point,
            [(share.placed(part) if share else part).slices for part in parts],
            version=lambda p: int(state.versions[p]),
            metadata=remainder,
        )


@dataclass
class SyncerLink:
    """A worker's link to the syncers of its run, which may have none.

    Args:
        in_thread: runs a function with its arguments, after a text that names the work.
        remainder_bytes: the size of the remainder that the worker has last sent.
    """

    method: Method
    mail: Mail
    view: Callable[[], View]
    in_thread: Callable[..., Awaitable[Any]]
    remainder_bytes: int = 0

    def tell(self, ctx: WorkerContext, message: Message) -> None:
        """Send a message to all syncers."""
        for syncer in ctx.syncers:
            send(self.mail, syncer, message)

    async def send_remainder(
        self, ctx: WorkerContext, state: MethodState, entry: Entry, *, is_saved: bool
    ) -> None:
        """Give the syncers what they lack of a learner's state at a boundary."""
        replica = ctx.replica
        is_first = self.view().running_workers()[:1] == (ctx.worker,)
        may_send = is_first or self.method.starts_from_syncers(ctx.num_workers)
        most = math.inf if is_first and is_saved else _SMALL_BYTES
        size = max(self.remainder_bytes, replica.buffers.numel() * replica.buffers.dtype.itemsize)
        if may_send and size <= most and self.method.lent_fragments(replica.layout):
            content = await self.in_thread("copying buffers", remainder_of, replica, state)
            self.remainder_bytes, rounds = content.numel(), state.rounds_completed
            step, origin = step_at(ctx.now()), (ctx.worker, entry.generation, entry.incarnation)
            self.tell(ctx, Remainder(step=step, payload=content, version=rounds, origin=origin))

    async def fetch_saved(self, ctx: WorkerContext, fetcher: Fetcher, syncer: int) -> MethodState:
        """Return the state with which the syncers resume. Raises `PeerLost`."""
        if (remainder := await fetcher.metadata(syncer)).version == LOST:
            raise PeerLost("the syncer no longer has a worker's state")
        await self._fetch_weights(ctx, fetcher, syncer)
        return await self._state_from(ctx, with_remainder, remainder.payload)

    async def fetch_current(
        self, ctx: WorkerContext, entry: Entry, syncer: int
    ) -> tuple[MethodState, Loan] | None:
        """Return a joiner's state from running syncers, and its origin; None if they have none."""

        def is_current(remainder: Metadata) -> bool:
            return LOST < remainder.version < ctx.num_rounds and self.view().early_end is None

        fetcher = Fetcher(ctx, ctx.present_syncers, ctx.deadline)
        # A syncer that has just resumed has only its checkpoint's remainder, of no generation.
        remainder_since = partial(fetcher.metadata, syncer, generation=entry.generation)
        try:
            # A syncer that stays behind has not heard the learners, so its weights are old too.
            async with asyncio.timeout(2 * ctx.spec.keepalive_s):
                while (first := await remainder_since(entry.round)).version == LOST:
                    await asyncio.sleep(REPEAT_S)
            if not is_current(first):
                return None
            await self.in_thread(_TAKING, read_remainder, first.payload, ctx.replica)
            fragments = await self._fetch_weights(ctx, fetcher, syncer)
            newer = await remainder_since(first.version + 1)  # the weights may have taken rounds
        except (PeerLost, TimedOut, TimeoutError):
            return None
        remainder = newer if is_current(newer) else first
        loan = Loan((*remainder.origin, remainder.version), fragments)
        return await self._state_from(ctx, as_joiner, remainder.payload, loan), loan

    async def _state_from(
        self, ctx: WorkerContext, build: Callable[..., MethodState], remainder: Tensor, *more: Loan
    ) -> MethodState:
        blank = await ctx.compute(self.method.init, ctx.replica)
        state: MethodState = await self.in_thread(
            _TAKING, build, remainder, ctx.replica, blank, *more
        )
        return state

    async def _fetch_weights(
        self, ctx: WorkerContext, fetcher: Fetcher, nearest: int
    ) -> list[tuple[int, ...]]:
        """Write the syncers' weights to the replica; return `Loan.fragments`."""
        fragments, origins = self.method.lent_fragments(ctx.replica.layout), list[tuple[int, ...]]()
        for part, syncer in zip(fragments, syncers_of(ctx, self.method, nearest), strict=True):
            weights = await fetcher.fetch(syncer, part.index)
            if weights.version == LOST or (entry := self.view().entry(syncer)) is None:
                raise PeerLost("a syncer has lost its weights")
            await ctx.compute(put_weights, ctx.replica.parameters, part.slices, weights)
            origins.append((syncer, entry.generation, entry.incarnation, weights.version))
        return origins
