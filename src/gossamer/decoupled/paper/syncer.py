"""The syncer of the paper's rule, which has one merge under way at a time."""

from collections.abc import Sequence
from functools import partial

from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.merging.outer_step import Occasion
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.messages import Answer
from gossamer.decoupled.paper.quorum import Requests
from gossamer.decoupled.reports import Reports
from gossamer.decoupled.restoring import Restorer
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.syncer import (
    Averaging,
    DenseMean,
    GlobalModel,
    MergedWork,
    SyncerState,
    record_merge,
)
from gossamer.decoupled.token_budget import tally_for


class PaperSyncer:
    """The syncer of the paper's Algorithm 2."""

    def __init__(
        self,
        ctx: LetterContext,
        state: SyncerState,
        rule: MergeRule,
        fragments: Sequence[Fragment],
        averagings: Sequence[Averaging],
    ) -> None:
        self._ctx = ctx
        self._state = state
        self._rule = rule
        self._fragments = fragments
        saved = state.reports if ctx.continues else {}
        self._model = GlobalModel(ctx, state, rule, fragments)
        self._shards = self._model.shards
        self._mean = DenseMean(ctx, state.point, rule, averagings)
        self._tally = tally_for(ctx, rule, state.trained)
        self._reports = Reports.of_rule(ctx, rule, saved, self._meanwhile)
        self._requests = Requests(
            ctx, self._reports, in_step=rule.in_step, due_steps=rule.due_steps or 0, saved=saved
        )
        self._restorer = Restorer(ctx, self._model, self._reports, self._tally)

    async def run(self) -> None:
        """Merge until cancelled."""
        for part in self._model.unsent():
            await self._model.send_update(part, self._state.step)
        with self._mean.reusing_memory(self._fragments):
            while True:
                await self.merge(*await self._next_due())

    async def merge(self, part: Fragment, step: int) -> None:
        """Merge fragment p at a step t with t mod H = t_p.

        M_t      = the first K learners to report, and those within the grace window
        Delta_m  = Theta_p - theta_m,p                      pulled from each m in M_t
        Delta_p  = Merge({Delta_m}, {c_tokens^2 / c_steps})
        v_p     <- mu v_p + Delta_p
        Theta_p <- Theta_p - lr (Delta_p + mu v_p);  broadcast Theta_p
        """
        state = self._state
        shards = self._shards
        p = part.index
        learners = await self._requests.gather(step, grace=self._rule.grace)
        read = partial(shards.answer, part=part, step=step)
        answers = await self._requests.pull(learners, step, p, read)

        if shards.is_outdated(part, answers) and not await self._restorer.restore(part, answers):
            state.step = step
            return
        version = int(state.versions[p])
        if self._rule.in_step and version >= step:
            # This merge is done, and another would take the step of one that learners await.
            state.step = max(step, version - self._rule.schedule.period)
            await self._model.send_update(part, version)
            return

        state.begin_merge(part, step, learners)
        is_lacked = any(answer.version < version for answer in answers)
        if not self._mean.subtracts(part):
            answers = await shards.outer_gradients(part, answers)
        merged = await self._ctx.compute(self._take_step, part, answers)
        del answers  # before the update takes up memory

        record_merge(self._ctx, merged)
        if self._reports.may_send_update(p, repeats=is_lacked and not merged):
            state.reports = self._reports.saved() | self._requests.saved()
            await self._model.save(part, Occasion())
            await self._model.send_update(part, state.step)

    def _take_step(self, part: Fragment, answers: Sequence[Answer]) -> MergedWork:
        """Take Nesterov's step along the answers' mean, as other syncers will decode that."""
        with self._state.merging(part, answers, self._ctx.data_weights) as admitted:
            if admitted.work:
                delta = self._mean.of(part, admitted.payloads, admitted.weights)
                nesterov = MergePlan(step=self._rule.outer.step(Occasion()))
                self._model.updates.take_step(part, self._shards.agree(part, delta), nesterov)
        return admitted.work

    async def _next_due(self) -> tuple[Fragment, int]:
        """Follow the learners' steps until a fragment is due; return it, and its global step."""
        while True:
            step = self._state.step + 1
            due = self._rule.schedule.due(step)
            if due is not None and self._shards.merges(self._fragments[due]):
                return self._fragments[due], step
            await self._requests.gather(step, grace=0.0)
            self._state.step = step

    async def _meanwhile(self) -> None:
        """Do what others wait for; this is called before each wait."""
        await self._shards.serve()
        await self._model.updates.serve()
        if self._rule.in_step:
            self._requests.warn_if_ahead(self._state.step, self._rule.schedule.period)
        if self._tally is not None:
            self._tally.update()
