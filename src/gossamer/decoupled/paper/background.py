"""Encoding and decoding a large model between steps is slow, so this learner overlaps that work.

It is the Decoupled DiLoCo paper's learner, used under `Rules.works_beside_steps`.

Between two steps it only copies the fragments that were pulled, and writes the updates that have
come. During the next step the copies are checked, encoded and sent, and updates are checked and
decoded. That work never touches the parameters.

A copy that the guard suspects is not sent. After the step the guard checks the parameters, and
perhaps restores them, and the pull is answered anew.
"""

from dataclasses import replace
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.learner import LearnerState, payload_of
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Answer, Update
from gossamer.decoupled.paper.learner import PaperLearner
from gossamer.decoupled.rule import MergeRule
from gossamer.training.layout import has_blocks, new_like

_PAGE_BYTES = 4096


class _CopiedAnswer(NamedTuple):
    """An answer that has yet to be checked and sent."""

    syncer: int
    part: Fragment
    answer: Answer
    values: Tensor


class BackgroundLearner(PaperLearner):
    """A `PaperLearner` that encodes and decodes fragments in the background, during its steps.

    It is used for large models, if learners do not wait for merges.
    """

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
        self._decoded: dict[int, Update] = {}  # by fragment: its update, for the step's end

    async def _serve(self) -> None:
        """Do nothing, as `_exchange` takes the pulls."""

    async def _step(self) -> None:
        self._steps_ahead = 1
        async with self.ctx.task_group() as tasks:
            work = tasks.start(self._work())
            report = await self._train()
            async with self.lock:  # work that was begun is finished
                work.cancel()
        self._steps_ahead = 0
        self.state.count(report, self.state.step_times[-1])
        await self._exchange()
        self._report(report)

    # -------------------------------------------------------------------------------- during a step

    async def _work(self) -> None:
        while True:
            async with self.lock:
                await self._send_copies()
                if self._unsent:  # the guard needs the anchor as it is
                    return
                await self._decode_updates()
                await self._make_rooms()
            self._seen = await self.ctx.mail(self._seen)

    async def _send_copies(self) -> None:
        """Send the copied fragments to the syncers; stop at a copy that may be an outlier."""
        ctx = self.ctx
        while self._unsent:
            syncer, part, answer, values = self._unsent[0]
            if await ctx.is_suspect(part.slices, values):
                return
            payload = await payload_of(ctx, self.state.anchor, part, values)
            self._routes.send_answer(syncer, replace(answer, payload=payload))
            del self._unsent[0]

    def _is_early(self, p: int) -> bool:
        return p in self._decoded or super()._is_early(p)

    async def _decode_updates(self) -> None:
        for syncer, kind, part in self._due_updates(self._routes.senders()):
            if update := await self._step_receiver.take(syncer, kind, part):
                self._decoded[part.index] = update

    async def _make_rooms(self) -> None:
        """Preallocate memory for the next fragment's copy: page faults cost more than copying."""
        for p, part in enumerate(self.fragments):
            like = self.state.anchor[: part.numel]
            if p != self._next:
                self._rooms.pop(p, None)
            elif p not in self._rooms and has_blocks(like):
                room = self._rooms[p] = new_like(like)
                await self.ctx.compute(room[:: _PAGE_BYTES // room.itemsize].zero_)

    # -------------------------------------------------------------------------------- between steps

    async def _exchange(self) -> None:
        """Apply the updates that have come, and copy the fragments that were pulled."""
        await self._answer_anew()
        for p in sorted(self._decoded):
            await self._apply(self.fragments[p], self._decoded.pop(p))
        await self._apply_updates()
        await self._answer_requests()

    async def _end_round(self) -> None:
        await self._send_copies()
        await self._answer_anew()
        self._rooms.clear()  # the vectors may move to a device

    async def _answer_anew(self) -> None:
        """Copy and send the unsent fragments again, after the update guard has checked them."""
        unsent, self._unsent, self._sends_at_once = self._unsent, [], True
        for syncer, part, answer, _ in unsent:
            await self._answer(syncer, answer.step, part)
        self._sends_at_once = False

    async def _send(self, syncer: int, part: Fragment, answer: Answer) -> None:
        if self._sends_at_once:
            await super()._send(syncer, part, answer)
            return
        values = await self.ctx.copy_parameters(part.slices, self._rooms.pop(part.index, None))
        self._unsent.append(_CopiedAnswer(syncer, part, answer, values))
        self._next = (part.index + 1) % len(self.fragments)
