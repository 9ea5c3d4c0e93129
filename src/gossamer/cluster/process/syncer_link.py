"""A learner's letters to its syncers outside the method; see `lending` and `user_learners`."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from torch import Tensor

from gossamer.cluster.job import spec_of
from gossamer.cluster.process import lending
from gossamer.cluster.process.member import Member
from gossamer.cluster.process.user_learners import ENDING, REPEAT_S, answer_syncers
from gossamer.cluster.storage.syncer_rounds import PASSED
from gossamer.comm.context import MethodState
from gossamer.comm.syncers.letters import NOTHING, Letter
from gossamer.comm.traffic import CONTROL
from gossamer.errors import OutOfSync
from gossamer.membership.protocol import Entry
from gossamer.runtime.context import WorkerContext
from gossamer.training.replica import Replica

BORROWING = "taking the syncers' state"


class SyncerLink:
    """A worker's link to the syncers of its run, which may have none.

    Args:
        remainder_bytes: the size of the remainder that the worker has last sent.
    """

    def __init__(self, member: Member, remainder_bytes: int) -> None:
        spec = spec_of(member.job)
        self._member = member
        self.peers = tuple(range(spec.num_workers, spec.num_planned))
        self.remainder_bytes = remainder_bytes

    def start_answering(
        self, replica: Replica, values: Callable[[Sequence[slice]], Awaitable[Tensor]] | None
    ) -> asyncio.Task[None]:
        """Return a task that runs `answer_syncers`."""
        transport, method = self._member.transport, self._member.job.method
        return asyncio.create_task(
            answer_syncers(transport, method, self.peers, replica.layout, values)
        )

    def wake_learner(self) -> None:
        """Make a learner that waits for a letter look again at which syncers are present."""
        self._member.transport.notify()

    def tell_ending(self, *, needs_merge: bool) -> None:
        """Keep the syncers that have got the same signal from ending, or release them."""
        note = (self._member.incarnation,) if needs_merge else ()
        self._post(ENDING, NOTHING, time.monotonic_ns(), note)

    def tell_passed(self, round_index: int, saves_every: int) -> None:
        """Report a boundary, and the rounds between checkpoints; 0: as the run plans."""
        self._post(PASSED, NOTHING, round_index, (saves_every,))

    def _post(self, kind: str, payload: Tensor, step: int, note: tuple[int, ...]) -> None:
        transport = self._member.transport
        for syncer in self.peers:
            transport.post(syncer, kind, payload, step=step, note=note, traffic=CONTROL)

    async def send_remainder(
        self, ctx: WorkerContext, state: MethodState, generation: int, *, is_saved: bool
    ) -> None:
        """Give the syncers what they lack of a learner's state."""
        member = self._member
        index, replica = state.rounds_completed, ctx.replica
        is_first = member.view().running_workers()[:1] == (member.worker,)
        may_send = is_first or member.job.method.starts_from_syncers(ctx.num_workers)
        most = math.inf if is_first and is_saved else lending.SMALL_BYTES
        size = max(self.remainder_bytes, replica.buffers.numel() * replica.buffers.dtype.itemsize)
        if may_send and size <= most and member.job.method.lent_fragments(replica.layout):
            content = await member.in_thread(
                "copying buffers", lending.remainder_of, replica, state
            )
            self.remainder_bytes, step = content.numel(), time.monotonic_ns()
            note = generation, member.incarnation, index
            self._post(lending.REMAINDER, content, step, note)

    async def borrow_saved(self, ctx: WorkerContext, entry: Entry, lender: int) -> MethodState:
        """Return the state with which the syncers resume. Raises `OutOfSync`."""
        member = self._member
        method, replica = member.job.method, ctx.replica
        # A restarted syncer needs the layout to load its merge.
        answering = self.start_answering(replica, None)
        try:
            remainder = (await self._ask(entry, lender)).payload.cpu()
            if remainder.numel() == NOTHING.numel():
                raise OutOfSync("the syncer no longer has a learner's state")
            await self._borrow_weights(ctx, entry, lender)
        finally:
            answering.cancel()
        blank = await ctx.compute(method.init, replica)
        return await member.in_thread(BORROWING, lending.with_remainder, remainder, replica, blank)

    async def borrow_current(
        self, ctx: WorkerContext, entry: Entry, lender: int
    ) -> tuple[lending.Loan, Tensor] | None:
        """Take running syncers' weights; return their origin and the remainder, if they come."""
        member, replica = self._member, ctx.replica

        def is_current(remainder: Letter) -> bool:
            match remainder.note:
                case _, entry.generation, _, index:
                    return entry.round <= index < member.last_round
            return False

        try:
            # A syncer that stays behind has not heard the learners, so its weights are old too.
            async with asyncio.timeout(2 * member.job.settings.keepalive_s):
                while not is_current(first := await self._ask(entry, lender)):
                    if first.payload.numel() > lending.SMALL_BYTES:
                        return None
                    await asyncio.sleep(REPEAT_S)
            await member.in_thread(BORROWING, lending.read_remainder, first.payload.cpu(), replica)
            fragments = await self._borrow_weights(ctx, entry, lender)
            newest = await self._ask(entry, lender)  # the weights may have taken rounds
        except (OutOfSync, TimeoutError):
            return None
        remainder = newest if is_current(newest) else first
        return lending.Loan(remainder.note, fragments), remainder.payload

    async def _borrow_weights(
        self, ctx: WorkerContext, entry: Entry, lender: int
    ) -> list[tuple[int, ...]]:
        """Write the syncers' weights to the replica; return `Loan.fragments`."""
        member = self._member
        syncers = (lender,) if member.job.method.places_beside(ctx.num_workers) else ctx.syncers
        origins: list[tuple[int, ...]] = []
        for part in member.job.method.lent_fragments(ctx.replica.layout):
            syncer = syncers[part.index % len(syncers)]
            lent = await self._ask(entry, syncer, part.index)
            if not lent.note or (origin := member.view().entry(syncer)) is None:
                raise OutOfSync("a syncer has lost its weights")
            put = partial(lending.put_weights, ctx.replica, part.slices)
            await member.in_thread(BORROWING, put, lent.payload.cpu())
            origins.append((syncer, origin.generation, origin.incarnation, lent.note[0]))
        return origins

    async def _ask(self, entry: Entry, syncer: int, *fragment: int) -> Letter:
        """Borrow a fragment, or the remainder. Raises `OutOfSync`."""
        member = self._member

        def check(syncer: int) -> None:
            if entry.start == "checkpoint":  # no donor could step in
                member.progress.count()
            if member.eviction() or syncer not in member.view().running_syncers():
                raise member.eviction() or OutOfSync("the syncer that has the run's state is lost")

        deadline_s = member.job.settings.deadline_s
        return await lending.borrow(member.transport, check, deadline_s, syncer, *fragment)
