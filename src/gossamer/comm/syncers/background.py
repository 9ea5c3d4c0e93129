"""A learner whose arithmetic on fragments runs during its steps (`Rules.works_beside_steps`).

Between two steps it only copies the fragments that were pulled, and adds the updates that have
come. During the next step the copies are checked, encoded and sent, and updates are checked,
decoded and written to the anchor. That work never touches the parameters.

A copy that the guard suspects is not sent. After the step the guard checks the parameters, and
perhaps restores them, and the pull is answered anew.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.syncers.learner import LearnerFragments, LearnerState, OverlappedFragments
from gossamer.comm.syncers.letters import Letter, LetterContext
from gossamer.comm.syncers.notes import AnswerNote, UpdateNote
from gossamer.comm.syncers.rule import MergeRule
from gossamer.comm.syncers.shards import post_answer
from gossamer.mixing.fragments import Fragment
from gossamer.sharding import ShardedTensor
from gossamer.training.layout import add_to_, gather, has_blocks, new_like, scatter

_PAGE_BYTES = 4096


class _CopiedAnswer(NamedTuple):
    """An answer that has yet to be checked and sent."""

    syncer: int
    step: int
    part: Fragment
    note: AnswerNote
    values: Tensor


class BackgroundFragments(LearnerFragments):
    """`LearnerFragments` for steps within `working`, each followed by `exchange`."""

    def __init__(
        self,
        ctx: LetterContext,
        state: LearnerState,
        rule: MergeRule,
        fragments: tuple[Fragment, ...],
        copy: Tensor | None,
    ) -> None:
        super().__init__(ctx, state, rule, fragments, copy)
        self._seen = 0
        self._next = 0  # the fragment after the last that was pulled
        self._unsent: list[_CopiedAnswer] = []
        self._sends_at_once = False
        self._rooms: dict[int, Tensor] = {}  # by fragment: memory for its next copy
        self._decoded: dict[int, Letter] = {}  # by fragment: its update, for the step's end
        self._shifts: dict[int, Tensor] = {}  # by fragment: what that update adds to it

    async def serve(self) -> None:
        """Do nothing, as `exchange` takes the pulls."""

    # -------------------------------------------------------------------------------- during a step

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Send answers and decode updates within the block; work that was begun is finished."""
        async with self.ctx.task_group() as tasks:
            work = tasks.start(self._work())
            yield
            async with self.lock:
                work.cancel()

    async def _work(self) -> None:
        while True:
            async with self.lock:
                await self._send_copies()
                if self._unsent:  # the guard needs the anchor as it is
                    return
                await self._read_updates(self._senders(), self.state.step + 1, self._prepare)
                await self._make_rooms()
            self._seen = await self.ctx.mail(self._seen)

    async def _send_copies(self) -> None:
        """Send the answers that were copied, up to the first that is suspect."""
        ctx = self.ctx
        while self._unsent:
            syncer, step, part, note, values = self._unsent[0]
            if await ctx.is_suspect(part.slices, values):
                return
            if not ctx.encoding.is_exact:
                values = await ctx.compute(self._encoded, part, values)
            post_answer(ctx, self.rule, part, values, note, syncer=syncer, step=step)
            del self._unsent[0]

    def _encoded(self, part: Fragment, values: Tensor) -> Tensor:
        difference = gather(self.state.anchor, part.slices).sub_(values)
        return self.ctx.encoding.posted(str(part.index), difference)

    def _is_early(self, p: int, pulled: int, step: int) -> bool:
        return p in self._decoded or super()._is_early(p, pulled, step)

    async def _prepare(self, part: Fragment, update: Letter) -> None:
        self._decoded[part.index] = update
        note = UpdateNote(*update.note)
        sent = self._sent_values(part, self._merged_tokens(part.index, note))
        if sent is not None and note.version > self.state.versions[part.index]:
            shift = await self.ctx.compute(self._move_anchor, part, update.payload, sent)
            self._shifts[part.index] = shift

    def _move_anchor(self, part: Fragment, values: Tensor, sent: Tensor) -> Tensor:
        """Write an update to the anchor, and return what it adds to the parameters.

        `values` is overwritten, and not `sent`, which may be a payload that is still under way.
        """
        anchor, blend = self.state.anchor, self.rule.blend
        scatter(anchor, part.slices, values)
        if isinstance(anchor, ShardedTensor):  # each value is on its own rank now
            values = gather(anchor, part.slices)
        return values.sub_(sent).mul_(1 - blend) if blend else values.sub_(sent)

    async def _make_rooms(self) -> None:
        """Get memory for fragments that are pulled or next: new pages cost more than a copy."""
        pulled = {self._next}
        if self.rule.due_steps is None:  # other pulls name their fragment only when taken
            pulled |= {p for _, kind, p in self.ctx.arrived() if kind == "pull"}
        for p, like in enumerate(self.likes):
            if p not in pulled and str(p) not in self.state.owed:
                self._rooms.pop(p, None)
            elif p not in self._rooms and has_blocks(like):
                room = self._rooms[p] = new_like(like)
                await self.ctx.compute(room[:: _PAGE_BYTES // room.itemsize].zero_)

    # -------------------------------------------------------------------------------- between steps

    async def exchange(self) -> None:
        """Apply the updates that have come, and copy the fragments that were pulled."""
        await self._answer_anew()
        for p in sorted(self._decoded):
            await self._apply(self.fragments[p], self._decoded.pop(p))
        await self._receive()
        await self._answer_requests()

    async def end_round(self) -> None:
        await self._send_copies()
        await self._answer_anew()

    async def _answer_anew(self) -> None:
        """Replace the copies that were not sent by answers that the guard checks first."""
        unsent, self._unsent, self._sends_at_once = self._unsent, [], True
        for answer in unsent:
            await self._answer(answer.syncer, answer.step, answer.part)
        self._sends_at_once = False

    async def _send(self, syncer: int, step: int, part: Fragment, note: AnswerNote) -> None:
        if self._sends_at_once:
            await super()._send(syncer, step, part, note)
            return
        values = await self.ctx.copy_parameters(part.slices, self._rooms.pop(part.index, None))
        self._unsent.append(_CopiedAnswer(syncer, step, part, note, values))
        self._next = (part.index + 1) % len(self.fragments)

    async def _answered_values(self, part: Fragment) -> Tensor:
        return self._unsent[-1].values if self._unsent else await super()._answered_values(part)

    def _write(self, part: Fragment, values: Tensor, sent: Tensor | None = None) -> None:
        shift = self._shifts.pop(part.index, None)
        if sent is None:  # the update replaces this learner's steps
            super()._write(
                part, values if shift is None else gather(self.state.anchor, part.slices)
            )
            return
        if shift is None:
            shift = self._move_anchor(part, values, sent)
        add_to_(self.ctx.replica.parameters, part.slices, shift)


class OverlappedBackgroundFragments(BackgroundFragments, OverlappedFragments):
    """`OverlappedFragments` whose arithmetic runs during the steps."""


def fragments_type(ctx: LetterContext, rule: MergeRule) -> type[LearnerFragments]:
    """Return the class of a learner's fragments; one that waits for merges answers at once."""
    if ctx.rules.works_beside_steps and not rule.in_step:
        return OverlappedBackgroundFragments if rule.due_steps is None else BackgroundFragments
    return OverlappedFragments if rule.due_steps is None else LearnerFragments
