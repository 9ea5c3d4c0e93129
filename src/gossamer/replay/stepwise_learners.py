"""The learners of Decoupled DiLoCo's default rule in 0.4.0 and 0.5.0, for their tapes."""

from functools import cached_property

from torch import Tensor

from gossamer.comm.context import Context
from gossamer.comm.syncers.learners.background import BackgroundLearner
from gossamer.comm.syncers.learners.learner import SENT
from gossamer.comm.syncers.learners.paper_learner import PaperLearner
from gossamer.comm.syncers.messages import Pull, RestoreRequest, Update, read
from gossamer.comm.syncers.rule import MergeRule
from gossamer.comm.syncers.updates.fragment_record import Work
from gossamer.methods.base import Method
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo
from gossamer.metrics import OVERWRITTEN_STEPS
from gossamer.mixing.fragments import Fragment
from gossamer.training.layout import add_to_, gather, has_blocks, subtract_from_

_ROUNDS_KEPT_MAX = 4


def with_stepwise_learner(method: Method) -> Method:
    """Return the method that wrote a tape of `method` in those releases."""
    if type(method) is not DecoupledDiLoCo:
        return method
    return _StepwiseDiLoCo.model_construct(**dict(method))


class _StepwiseDiLoCo(DecoupledDiLoCo):
    def anchored(self, state: object, layout: object, num_workers: int) -> None:
        """Return None, as those runs ended with the mean of their replicas."""

    def _stepwise_learner(self, ctx: Context, rule: MergeRule) -> type[PaperLearner] | None:
        if rule.due_steps is not None:
            return super()._stepwise_learner(ctx, rule)
        return _LargeLearner if ctx.rules.works_beside_steps else _SmallLearner


class _SmallLearner(PaperLearner):
    """The learner that did its arithmetic between steps."""

    async def _answer_requests(self) -> None:
        for syncer, kind, p in self.ctx.arrived():
            if kind == RestoreRequest.kind:
                await self._answer_restore(syncer)
            elif kind == Pull.kind and (pull := read(self.ctx, Pull, syncer, p)):
                self.records[p].pull = pull
        await self._answer_owed()

    async def _receive(self) -> None:
        await super()._receive()
        await self._answer_owed()

    async def _answer_owed(self) -> None:
        state = self.state
        for p in sorted(range(len(self.records)), key=str):
            if (pull := self.records[p].pull) and self._is_ready(p, pull):
                self.records[p].pull = None
                await self._answer(pull.sender, pull.step, self.fragments[p])
                if state.versions[p] < pull.version and self.ctx.rules.keeps_missed_steps:
                    del state.residuals[f"{SENT}{p}"]  # no merge takes work on an older version

    async def _answer(self, syncer: int, step: int, part: Fragment) -> None:
        state, p = self.state, part.index
        await super()._answer(syncer, step, part)
        state.residuals[f"{SENT}{p}"] = await self._answered_values(part)
        self.records[p].sent = self._unmerged_work(p)

    def _is_ready(self, p: int, pull: Pull) -> bool:
        """Return whether this learner has trained enough on the version that is asked for."""
        state = self.state
        if int(state.versions[p]) < pull.version:
            # The pull has overtaken the update, unless that was sent before this learner came.
            return not self.records[p].update_step and self.records[p].sent is None
        # A pseudo-gradient of carried steps alone is stale, and the outer momentum would overshoot.
        carried = self.records[p].carried_steps or 0
        return int(state.steps[p]) - carried >= max(1, min(carried // 2, pull.delay_max))

    async def _update(self, part: Fragment, values: Tensor, merged: int) -> None:
        state, record = self.state, self.records[part.index]
        sent, work, record.sent = self._sent_values(part, merged), record.sent, None
        state.residuals.pop(f"{SENT}{part.index}", None)
        if merged and sent is not None and work is not None:
            await self.ctx.compute(self._add, part, values, sent)
            self._settle(part, merged, work)
        elif self.ctx.rules.keeps_missed_steps and state.steps[part.index]:
            await self._update_after_miss(part, values, merged)
        else:
            await super()._update(part, values, merged)
        record.end_merge(carried_steps=int(state.steps[part.index]))

    async def _update_after_miss(self, part: Fragment, values: Tensor, merged: int) -> None:
        """Apply an update without this process's answer, and keep its steps for the next merge.

        After a restart the update may have some of them already, which then count twice.
        """
        ctx, state, p = self.ctx, self.state, part.index
        if state.steps[p] > _ROUNDS_KEPT_MAX * self.rule.schedule.period:
            ctx.record(OVERWRITTEN_STEPS, float(state.steps[p]))
            await super()._update(part, values, merged)
            return
        received = await ctx.compute(gather, state.anchor, part.slices)
        await ctx.compute(self._add, part, values, received)
        self._settle(part, merged, Work(0, 0, state.settled_s[p]))

    async def _answered_values(self, part: Fragment) -> Tensor:
        return await self.ctx.compute(gather, self._stepped, part.slices)

    def _sent_values(self, part: Fragment, merged: int) -> Tensor | None:
        """Return the kept values of the answer that is in an update with `merged` own tokens."""
        _, tokens, _ = self.records[part.index].sent or (0, 0, 0)
        if self.ctx.rules.keeps_missed_steps and not 0 < merged == tokens:
            return None
        return self.state.residuals.get(f"{SENT}{part.index}")

    def _add(self, part: Fragment, values: Tensor, sent: Tensor) -> None:
        """Write an update, and keep the progress since `sent`."""
        progress = subtract_from_(self.ctx.replica.parameters, part.slices, sent)
        self._write_parameters(part, progress.add_(self._write_anchor(part, values)))


class _LargeLearner(BackgroundLearner, _SmallLearner):
    """The learner that did its arithmetic during steps."""

    @cached_property
    def _shifts(self) -> dict[int, Tensor]:
        """By fragment, what an update that is in the anchor already adds to the parameters."""
        return {}

    async def _prepare(self, part: Fragment, update: Update) -> None:
        await super()._prepare(part, update)
        p = part.index
        sent = self._sent_values(part, self._merged_tokens(update))
        if sent is not None and update.version > self.state.versions[p]:
            self._shifts[p] = await self.ctx.compute(self._shift, part, update.payload, sent)

    def _shift(self, part: Fragment, values: Tensor, sent: Tensor) -> Tensor:
        return self._write_anchor(part, values).sub_(sent).mul_(1 - self.rule.blend)

    async def _make_rooms(self) -> None:
        pulled = {self._next} | {p for _, kind, p in self.ctx.arrived() if kind == Pull.kind}
        for p, like in enumerate(self.likes):
            if p not in pulled and self.records[p].pull is None:
                self._rooms.pop(p, None)
            elif p not in self._rooms and has_blocks(like):
                self._rooms[p] = await self.ctx.compute(like.clone)

    async def _answered_values(self, part: Fragment) -> Tensor:
        return self._unsent[-1].values if self._unsent else await super()._answered_values(part)

    def _write(self, part: Fragment, values: Tensor) -> None:
        is_in_anchor = self._shifts.pop(part.index, None) is not None
        super()._write(part, gather(self.state.anchor, part.slices) if is_in_anchor else values)

    def _add(self, part: Fragment, values: Tensor, sent: Tensor) -> None:
        if (shift := self._shifts.pop(part.index, None)) is None:
            shift = self._shift(part, values, sent)
        add_to_(self.ctx.replica.parameters, part.slices, shift)
