"""The syncer of the default rule, whose merges overlap and take as long as their transfers."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.mixing.merge import token_weight, weights_if_apart
from gossamer.decoupled.anchored_average import ROUNDS_KEPT_MAX
from gossamer.decoupled.codec_costs import spend_on, spend_on_masks
from gossamer.decoupled.costs import MergeWork
from gossamer.decoupled.default.buffer_merges import BufferPulls, merge_buffers
from gossamer.decoupled.default.freezing import FrozenAtSyncer, clear_error
from gossamer.decoupled.default.merge_policy import Merged, MergePolicy
from gossamer.decoupled.default.message_size import MessageSizes, may_be_partial
from gossamer.decoupled.default.pulls import ClosedPull, Pulls
from gossamer.decoupled.default.takeover import Handover, RollCall
from gossamer.decoupled.letters import LOST, LetterContext
from gossamer.decoupled.merging.last_merge import share_of_sites
from gossamer.decoupled.merging.outer_step import MergeKind, Occasion
from gossamer.decoupled.merging.plan import MergeFacts, MergePlan, plan_merge
from gossamer.decoupled.merging.relearning import Relearning
from gossamer.decoupled.messages import Answer, reject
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
from gossamer.decoupled.updates.downlink import KEPT_ERROR, sends_steps
from gossamer.decoupled.vectors.block_merge import EncodedMean
from gossamer.decoupled.vectors.partial_merge import (
    checked_codec,
    num_masked_values,
    refers_to_weights,
)
from gossamer.errors import PayloadCorrupt
from gossamer.outer.zero_pages import clear

_FAR_SHARE = 0.1  # of a merge, for all replicas that are too far to be averaged


class DefaultSyncer:
    """A syncer that pulls by `MergePolicy`, and merges by the plans of `merging`."""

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
        self._were_apart = False  # the replicas, in some merge; see `weights_if_apart`
        saved = state.reports if ctx.continues else {}
        has_sizes = may_be_partial(ctx, fragments)
        self._model = GlobalModel(ctx, state, rule, fragments, error_is_progress=has_sizes)
        self._shards = self._model.shards
        self._mean = DenseMean(ctx, state.point, rule, averagings)
        self._tally = tally_for(ctx, rule, state.trained)
        self._reports = Reports.of_rule(ctx, rule, saved, self._meanwhile)
        self._restorer = Restorer(
            ctx, self._model, self._reports, self._tally, moves_fragments=rule.moves_fragments
        )
        has_all_merges = ctx.continues or not state.step
        current = {p for p, is_held in enumerate(state.held()) if is_held and has_all_merges}
        self._roll_call = RollCall(ctx, self._reports, current, rule.schedule.period)
        self._handover = Handover(ctx, state, self._model.updates, saved)
        self._buffer_pulls = BufferPulls(ctx, saved)
        self._frozen = FrozenAtSyncer(ctx)
        self._sizes = None
        if has_sizes:
            numel = sum(part.numel for part in fragments)
            self._sizes = MessageSizes(ctx, self._own_numel(), saved, model_numel=numel)
        sizes = [round(part.numel * ctx.rules.size_scale) for part in fragments]
        self._policy = MergePolicy(rule, sizes, saved, ctx.encoding.answer_widths())
        self._pulls = Pulls(ctx, self._policy, self._reports, self._shards, fragments, self._sizes)

    async def run(self) -> None:
        """Merge until cancelled."""
        if self._rule.moves_fragments:
            await self._release_others()
        for part in self._model.unsent():
            await self._send_update(part)
        with self._mean.reusing_memory(self._fragments):
            while True:
                await self.merge(await self._next_closed())

    # -------------------------------------------------------------------------------------- a merge

    async def merge(self, pull: ClosedPull) -> None:
        """Merge the answers to a pull, and send the update; `merging` has the equations."""
        ctx = self._ctx
        state = self._state
        part = pull.part

        # Read the answers. Their steps say whether this is a usual, last or overdue merge.
        answers = await self._read_answers(pull)
        occasion = self._pulls.end(pull, {a.sender: (a.version, a.steps) for a in answers})
        if occasion is None:  # this syncer is cut off, and only repeats the version
            answers, occasion, pull = [], Occasion(), pull._replace(form=None)
        if not (answers or self._policy.learners()):
            return

        # After a crash or a takeover, first take the newest weights back from a learner.
        absent = [] if self._rule.beside else await self._roll_call.of_absent(part.index, answers)
        is_outdated = self._shards.is_outdated(part, [*answers, *absent])
        if is_outdated and not await self._restore(part, [*answers, *absent]):
            state.step = pull.step
            return
        if answers:
            self._roll_call.note_current(part.index)
        is_lacked = any(answer.version < int(state.versions[part.index]) for answer in answers)
        if is_outdated and is_lacked:
            # The merge waits for that learner, or its steps of the outage would be too old.
            state.step = pull.step
            await self._send_update(part)
            return

        # Plan the merge, average the answers, and take the outer step.
        state.begin_merge(part, pull.step, pull.learners)
        if pull.form is None and not self._mean.subtracts(part):
            answers = await self._shards.outer_gradients(part, answers)
        answers = self._usable(answers, pull, occasion)
        began_s = ctx.stopwatch_s() if self._sizes else 0.0
        await self._spend_on(answers, pull)
        plan = plan_merge(occasion, self._facts(answers, pull, occasion), self._rule.outer)
        if self._may_be_apart(part, plan):
            answers = await ctx.compute(self._without_far_ones, part, answers, plan)
        if self._rule.moves_fragments:
            await self._handover.take(part)
        await self._stop_frozen(pull, answers)
        merged = await ctx.compute(self._take_step, part, answers, plan)
        del answers  # before the update takes up memory

        # Save the result, and send it.
        record_merge(ctx, merged)
        if self._sizes and merged:
            self._sizes.note_merge(part, pull.learners, ctx.stopwatch_s() - began_s)
        self._warn_if_apart()
        if self._reports.may_send_update(part.index, repeats=is_lacked and not merged):
            state.reports = self._saved()
            await self._model.save(part, plan.occasion)
            await self._send_update(part)

    async def _restore(self, part: Fragment, answers: Sequence[Answer]) -> bool:
        is_takeover = self._rule.moves_fragments and not self._state.held()[part.index]
        has_come = await self._restorer.restore(part, answers)
        if is_takeover:
            self._handover.note_takeover(part)
        return has_come

    async def _read_answers(self, pull: ClosedPull) -> list[Answer]:
        """Return the sound answers to a pull."""
        if pull.form is None:
            read = [await self._shards.answer(m, pull.part, pull.step) for m in pull.learners]
        else:
            read = [await self._partial_answer(m, pull) for m in pull.learners]
        return [answer for answer in read if answer is not None]

    async def _partial_answer(self, learner: int, pull: ClosedPull) -> Answer | None:
        answer = self._shards.unchecked_answer(learner, pull.part, pull.step)
        if answer is None or answer.payload.is_meta:
            return answer
        try:
            codec = await self._ctx.compute(checked_codec, pull.part, answer.payload)
        except PayloadCorrupt as error:
            reject(self._ctx, learner, str(error))
            return None
        return answer if codec.form == pull.form else None  # else an earlier process has asked

    def _usable(self, answers: list[Answer], pull: ClosedPull, occasion: Occasion) -> list[Answer]:
        """Return the answers that can be merged; the others' learners keep that work."""
        part = pull.part
        # Work on an older version would undo the merges since.
        answers = [own for own in answers if own.version >= int(self._state.versions[part.index])]
        if self._sizes is None or pull.form is None:
            return answers
        is_fetching = part.index in self._ctx.pending_weights  # the weights that masks may need
        if is_fetching and any(refers_to_weights(part, answer.payload) for answer in answers):
            self._sizes.dense_next.add(part.index)
            return []
        if self._ctx.data_weights is None:
            return answers
        # A data weight is divided by these steps. An answer's own count is far lower during a
        # joiner's first sweep, which would outweigh the others.
        sweep_steps = occasion.steps * pull.form.num_slices
        return [
            replace(own, steps=max(1, round(sweep_steps * self._policy.speed_of(own.sender))))
            for own in answers
        ]

    def _facts(self, answers: Sequence[Answer], pull: ClosedPull, occasion: Occasion) -> MergeFacts:
        encoding = self._ctx.encoding
        wants_precision = occasion.kind != MergeKind.USUAL
        if encoding.keeps_error:  # learners that round have weighed the cost of precision already
            wants_precision = any(answer.is_precise for answer in answers)
        return MergeFacts(
            form=pull.form,
            is_precise=wants_precision and encoding.keeps_error_down,
            may_be_partial=self._sizes is not None,
            share=self._share_of(answers, pull.part) if occasion.kind == MergeKind.LAST else 1.0,
            has_shared_data=self._ctx.data_weights is None,
            relearning=self._sizes.relearning if self._sizes else Relearning(),
        )

    def _share_of(self, answers: Sequence[Answer], part: Fragment) -> float:
        """Return a merge's share of the learners that were in those of the last round."""
        state = self._state
        since = int(state.versions[part.index]) - self._rule.schedule.period
        merged_in = enumerate(state.merged_in[part.index].tolist())
        recent = {m for m, at in merged_in if at >= since and m not in self._ctx.syncers}
        merged = {answer.sender for answer in answers if answer.tokens}
        return share_of_sites(merged, recent, self._ctx.data_weights)

    async def _stop_frozen(self, pull: ClosedPull, answers: Sequence[Answer]) -> None:
        """Keep the merge from moving the values that the answers' learners have frozen."""
        part = pull.part
        frozen, at_rest = self._frozen.common(part, pull.step, [own.sender for own in answers])

        def stop() -> None:
            clear(self._state.momentum, frozen)
            if (error := self._state.residuals.get(f"{KEPT_ERROR}{part.index}")) is not None:
                clear_error(error, part, at_rest)

        if frozen:
            await self._ctx.compute(stop)

    def _may_be_apart(self, part: Fragment, plan: MergePlan) -> bool:
        has_weights = not (self._state.point.is_meta or part.index in self._ctx.pending_weights)
        return plan.may_be_apart and has_weights

    def _without_far_ones(
        self, part: Fragment, answers: list[Answer], plan: MergePlan
    ) -> list[Answer]:
        """Leave out the answers that are too far to be averaged; their examples are then repeated.

        A learner would keep younger steps for the next merge, so those get a small weight instead.
        """
        age_max = ROUNDS_KEPT_MAX * self._rule.schedule.period
        if not answers or plan.occasion.steps <= age_max:
            return answers
        given = [token_weight(own.tokens, own.steps) for own in answers]
        weights = weights_if_apart(given, lambda i: self._mean.replica_of(part, answers[i].payload))
        self._were_apart |= weights != given
        return [own for i, own in enumerate(answers) if weights[i] or not given[i]]

    def _take_step(self, part: Fragment, answers: Sequence[Answer], plan: MergePlan) -> MergedWork:
        """Average the answers, and take the planned outer step."""
        with self._state.merging(part, answers, self._ctx.data_weights) as admitted:
            payloads, weights, work = admitted
            if work and self._sizes and plan.form is not None:
                overlaps = self._model.updates.take_partial_step(part, payloads, weights, plan)
                self._sizes.note_overlaps(part, overlaps)
            elif work:
                mean = self._dense_mean(part, payloads, weights, plan)
                self._model.updates.take_step(part, mean, plan)
        return work

    def _dense_mean(
        self, part: Fragment, payloads: Sequence[Tensor], weights: Sequence[float], plan: MergePlan
    ) -> Tensor | EncodedMean:
        """Return the mean of dense answers, as other syncers will decode it."""
        like = self._state.point[: part.numel]
        if self._may_be_apart(part, plan):
            given = list(weights)
            weights = weights_if_apart(
                given, lambda i: self._mean.replica_of(part, payloads[i]), _FAR_SHARE / len(given)
            )
            self._were_apart |= weights != given
        codec = self._mean.common_codec(part, payloads)
        if codec is None:
            delta = self._mean.of(part, payloads, weights)
        else:
            mean = EncodedMean(payloads, weights, codec)
            if plan.share == 1 and not self._rule.beside:  # nothing changes the mean
                return mean
            delta = mean.decoded(like)
        if plan.share != 1 and not delta.is_meta:
            delta = delta * plan.share
        return self._shards.agree(part, delta)

    async def _spend_on(self, answers: Sequence[Answer], pull: ClosedPull) -> None:
        """Let the simulated time of a merge pass."""
        if not answers:
            return
        part = pull.part
        await spend_on(self._ctx, MergeWork.DECODE, len(answers) * part.numel, pull.form)
        await spend_on(self._ctx, MergeWork.STEP, part.numel, pull.form)
        if pull.form is not None:
            await spend_on_masks(self._ctx, num_masked_values(part, answers[0].payload))

    def _warn_if_apart(self) -> None:
        if self._were_apart:
            self._ctx.warn_once(
                "replicas apart",
                "without merges the sites' models have moved too far apart to be averaged: the "
                "run continues mostly from one of them, and gives up the others' unmerged steps",
            )

    def _saved(self) -> dict[str, Any]:
        saved = self._reports.saved() | self._policy.saved() | self._buffer_pulls.saved()
        saved |= self._handover.saved()
        return saved | self._sizes.saved() if self._sizes else saved

    async def _send_update(self, part: Fragment) -> None:
        """Send a fragment's update; over a link, not to the learners that it would hold back."""
        step = self._state.step
        if self._rule.beside:
            await self._model.send_update(part, step)
            return
        skipped = self._policy.skipped(part.index)
        lacking = self._policy.catch_up.lacking(part.index)
        await self._model.send_update(part, step, skipped=skipped, lacking=lacking)

    # ------------------------------------------------------------------------------- between merges

    async def _next_closed(self) -> ClosedPull:
        """Pull the fragments as they fall due, and return the first pull whose wait is over."""
        self._policy.handle(Merged(self._state.step))
        while True:
            if self._rule.moves_fragments:
                await self._follow_owners()
            await self._meanwhile()  # even if one merge follows the other without a wait
            for learner in self._pulls.read_reports():
                self._repeat_versions(learner)
            self._pulls.open_due()
            if (closed := self._pulls.close_oldest()) is not None:
                return closed
            await self._reports.wait()

    async def _meanwhile(self) -> None:
        """Do what others wait for; this is called before each wait."""
        await self._shards.serve()
        replies = await self._model.updates.serve()
        if self._sizes:
            self._pulls.follow_weights(replies)
        if self._tally is not None:
            self._tally.update()
        arrived = self._ctx.arrived()
        self._buffer_pulls.serve(arrived, self._policy.reporting)
        await merge_buffers(self._ctx, arrived, self._policy.reporting)

    def _repeat_versions(self, learner: int) -> None:
        if self._rule.beside or not sends_steps(self._ctx):
            return
        for part in filter(self._shards.merges, self._fragments):
            if version := self._shards.version(part):
                self._model.updates.post(learner, part.index, None, version)

    # ------------------------------------------------------------------------------------ takeovers

    def _own_numel(self) -> int:
        return sum(part.numel for part in self._fragments if self._shards.merges(part))

    async def _follow_owners(self) -> None:
        owners = self._ctx.owners()
        if owners != self._shards.owners:
            self._shards.owners = owners
            self._roll_call.note_takeover()
            await self._release_others()

    async def _release_others(self) -> None:
        """Drop the other syncers' fragments. New ones get their weights at their first merge."""
        ctx = self._ctx
        for part, is_held in zip(self._fragments, self._state.held(), strict=True):
            is_own = self._shards.merges(part)
            if not is_own and self._roll_call.is_current(part.index):
                owners = self._shards.owners
                is_slow = self._sizes is not None and self._sizes.format_of(part) is not None
                owner = owners[part.index % len(owners)]
                await self._handover.give(part, owner, is_link_slow=is_slow)
            if not is_own:
                self._policy.release(part.index)
                self._roll_call.release(part.index)
            # A replay begins with all fragments.
            if not (is_own and ctx.recorded("held", is_held)):
                await ctx.compute(self._release, part)
        if self._sizes:
            self._sizes.set_share(self._own_numel())

    def _release(self, part: Fragment) -> None:
        if int(self._state.versions[part.index]) != LOST:
            self._state.release(part)
        if not self._shards.merges(part):
            self._ctx.pending_weights.discard(part.index)
            self._model.updates.weights.forget(part)
