"""One worker's meetings of a round, held by a task that runs concurrently with its steps."""

import asyncio
import math

from torch import Tensor

from gossamer.comm.context import Context, Round
from gossamer.comm.mixing.meetings import Meeting, meetings_of_round
from gossamer.comm.mixing.topologies import Topology
from gossamer.comm.neighbours import exchange
from gossamer.comm.shown import PeerView


class WaitableCounter:
    """A counter of one task's progress, which other tasks of the worker can wait for."""

    def __init__(self) -> None:
        self.value = 0
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []

    def advance(self) -> None:
        """Increase the counter by one, and wake the tasks that wait for its value."""
        self.value += 1
        waiting = self._waiting
        self._waiting = []
        for target, waiter in waiting:
            if target > self.value:
                self._waiting.append((target, waiter))
            elif not waiter.done():
                waiter.set_result(None)

    async def reach(self, value: int) -> None:
        """Wait until the counter has reached `value`."""
        if self.value >= value:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((value, waiter))
        await waiter


class Meetings:
    """Orders one worker's steps and meetings in time; each of the two runs in a task of its own.

        for meeting in meetings.mine:                     for step in range(num_steps):
            await meetings.due(meeting)                       gradient = await ctx.gradient()
            theirs = await meetings.swap(meeting, mine)       await meetings.settled(step)
            ...                                               ...
            meetings.held()                                   meetings.stepped()

    The time between step h and step h + 1, both counted from 1, is [h, h + 1).

    Args:
        kind: what the bytes are for, in the ledger.
        topology: who may meet; a fixed graph.
        rate: meetings of a worker per step, on average.
        num_steps: the inner steps of the round.
    """

    def __init__(
        self,
        ctx: Context,
        round_: Round,
        kind: str,
        *,
        topology: Topology,
        rate: float,
        num_steps: int,
    ) -> None:
        self._ctx = ctx
        self._round = round_
        self._kind = kind
        members = round_.members.workers
        meetings = meetings_of_round(
            topology.edges(ctx.seed, round_.index, members),
            seed=ctx.seed,
            round_index=round_.index,
            num_workers=len(members),
            num_steps=num_steps,
            rate=rate,
        )
        self.mine = tuple(m for m in meetings if ctx.worker in (m.first, m.second))
        # A time may be rounded up to the round's end.
        self._after = [min(math.floor(m.time), num_steps - 1) for m in self.mine]
        self._steps = WaitableCounter()
        self._held = WaitableCounter()
        self._present = round_.members

    async def due(self, meeting: Meeting) -> None:
        """Wait until the steps before this meeting's time are done. In the order of `mine`."""
        await self._steps.reach(self._after[self._held.value])

    async def swap(
        self, meeting: Meeting, values: Tensor, origin: Tensor | None = None
    ) -> Tensor | None:
        """Exchange vectors with the partner and return its vector; None if the exchange failed.

        It fails for both ends or for neither. For the result with a codec see `PeerView.of_peer`.

        Args:
            values: mine, contiguous; not written to meanwhile.
            origin: see `PeerView`.

        Raises `NonFiniteError` where `values` are not finite; nothing was sent.
        """
        mine = await self._ctx.compute(PeerView, self._ctx, self._kind, values, origin=origin)
        partner = meeting.partner_of(self._ctx.worker)
        if partner not in self._present:
            self._ctx.record("skipped_meetings", 1.0)
            return None
        tag = self._round.tag(self._kind, step=meeting.serial)
        received = await exchange(self._ctx, tag, mine, [partner])
        if partner not in received:  # a peer that has left is not waited for again
            self._present = self._ctx.refresh_members(self._round).members
        return received.get(partner)

    def held(self) -> None:
        """Note that this worker's next meeting is over."""
        self._held.advance()

    def stepped(self) -> None:
        """Note that this worker has done another step."""
        self._steps.advance()

    async def settled(self, step: int) -> None:
        """Wait until all meetings are over whose time is before the end of this step (0-based)."""
        await self._held.reach(sum(after <= step for after in self._after))
