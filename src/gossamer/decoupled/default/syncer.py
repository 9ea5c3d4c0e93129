"""The syncer of the default rule, whose merges overlap and take as long as their transfers."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from gossamer.codec.blocks import BlockCodec
from gossamer.codec.payloads import block_codec_of
from gossamer.decoupled.codec_costs import spend_on, spend_on_masks
from gossamer.decoupled.default.buffer_merges import merge_buffers
from gossamer.decoupled.default.buffer_pulls import BufferPulls
from gossamer.decoupled.default.merge_policy import MergePolicy
from gossamer.decoupled.default.message_size import MessageSizes, may_be_partial
from gossamer.decoupled.default.overlap import OverlappedPulls
from gossamer.decoupled.letters import LOST, LetterContext
from gossamer.decoupled.merging.last_merge import share_of_sites
from gossamer.decoupled.merging.outer_step import MergeKind
from gossamer.decoupled.merging.plan import MergeFacts, MergePlan, plan_merge
from gossamer.decoupled.merging.relearning import Relearning
from gossamer.decoupled.messages import Answer, RestoredWeights
from gossamer.decoupled.reports import Pulled
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.syncer import Averaging, SyncerFragments, SyncerState
from gossamer.decoupled.updates.downlink import KEPT_ERROR, sends_steps
from gossamer.decoupled.vectors.block_merge import (
    EncodedMean,
)
from gossamer.decoupled.vectors.partial_merge import refers_to_weights
from gossamer.mixing.costs import MergeWork
from gossamer.mixing.fragments import Fragment
from gossamer.mixing.merge import weights_if_apart
from gossamer.training.layout import gather


class DefaultSyncer(SyncerFragments):
    """A syncer that pulls by `MergePolicy`, and merges by the plans of `merging`."""

    def __init__(
        self,
        ctx: LetterContext,
        state: SyncerState,
        rule: MergeRule,
        fragments: tuple[Fragment, ...],
    ) -> None:
        super().__init__(ctx, state, rule, fragments)
        self._began_s = 0.0  # the arithmetic of the merge under way
        self._were_apart = False  # the replicas, in some merge; see `weights_if_apart`
        saved = state.reports if ctx.continues else {}
        self._buffer_pulls = BufferPulls(ctx, saved)
        self._sizes = None
        if may_be_partial(ctx, fragments):
            numel = sum(part.numel for part in fragments)
            self._sizes = MessageSizes(ctx, self._own_numel(), saved, model_numel=numel)
        sizes = [round(part.numel * ctx.rules.size_scale) for part in fragments]
        policy = MergePolicy(rule, sizes, saved, ctx.encoding.answer_widths())
        self._pulls = OverlappedPulls(
            ctx, policy, self._reports, self.shards, fragments, self._sizes, self._repeat_versions
        )
        if rule.moves_fragments:
            self._pulls.follow_owners = self._follow_owners

    # -------------------------------------------------------------------------------------- a merge

    async def pull(self) -> Pulled:
        """Pull the fragments as they fall due, and return the first whose answers have come."""
        return await self._pulls.next(self._state.step)

    async def outer_gradients(self, pulled: Pulled) -> list[Answer]:
        """Leave out the answers that cannot be merged; their learners keep that work."""
        answers = await super().outer_gradients(pulled)
        # Work on an older version would undo the merges since.
        answers = [answer for answer in answers if not self._is_behind(answer, pulled.part)]
        if self._sizes and self._cannot_read(answers, pulled):
            self._sizes.dense_next.add(pulled.part.index)
            answers = []
        await self._spend_on(answers, pulled)
        if pulled.form is None:
            return answers
        sweep_steps = pulled.occasion.steps * pulled.form.num_slices
        return [self._by_speed(answer, sweep_steps) for answer in answers]

    def plan(self, pulled: Pulled, answers: Sequence[Answer]) -> MergePlan:
        """Return the plan for the merge of these `outer_gradients`."""
        encoding = self._ctx.encoding
        kind = pulled.occasion.kind
        wants_precision = kind != MergeKind.USUAL
        if encoding.keeps_error:  # learners that round have weighed the cost of precision already
            wants_precision = any(answer.is_precise for answer in answers)
        facts = MergeFacts(
            form=pulled.form,
            is_precise=wants_precision and encoding.keeps_error_down,
            may_be_partial=self._sizes is not None,
            share=self._share_of(answers, pulled.part) if kind == MergeKind.LAST else 1.0,
            has_shared_data=self._ctx.data_weights is None,
            relearning=self._sizes.relearning if self._sizes else Relearning(),
        )
        return plan_merge(pulled.occasion, facts, self._rule.outer)

    def merge(
        self,
        part: Fragment,
        payloads: Sequence[Tensor],
        weights: Sequence[float],
        *,
        plan: MergePlan,
        how: Averaging,
    ) -> None:
        """Average the payloads of `outer_gradients`, and take the planned outer step."""
        if self._sizes and plan.form is not None:
            overlaps = self._updates.take_partial_step(part, payloads, weights, plan)
            self._sizes.note_overlaps(part, overlaps)
            return
        like = self._state.point[: part.numel]
        has_weights = not (like.is_meta or part.index in self._ctx.pending_weights)
        if plan.may_be_apart and has_weights:
            given = list(weights)
            weights = weights_if_apart(given, lambda index: self._replica_of(part, payloads[index]))
            self._were_apart |= weights != given
        codec = self._common_codec(part, payloads) if all(how.is_direct) else None
        if codec is None:
            delta = self.mean_of(part, payloads, weights, how)
        else:
            mean = EncodedMean(payloads, weights, codec)
            if plan.share == 1 and not self._rule.beside:  # nothing changes the mean
                self._updates.take_step(part, mean, plan)
                return
            delta = mean.decoded(like)
        if plan.share != 1 and not delta.is_meta:
            delta = delta * plan.share
        self.take_step(part, delta, plan)

    def _note_merge(self, pulled: Pulled, merged: list[tuple[int, int]]) -> None:
        if self._sizes and merged:
            seconds = self._ctx.stopwatch_s() - self._began_s
            self._sizes.note_merge(pulled.part, pulled.learners, seconds)
        if self._were_apart:
            self._ctx.warn_once(
                "replicas apart",
                "without merges the sites' models have moved too far apart to be averaged: the "
                "run continues mostly from one of them, and the others' unmerged steps count "
                "little",
            )

    def _cannot_read(self, answers: Sequence[Answer], pulled: Pulled) -> bool:
        """Return whether partial answers have masks for weights that this syncer still fetches."""
        if pulled.form is None or pulled.part.index not in self._ctx.pending_weights:
            return False
        return any(refers_to_weights(pulled.part, answer.payload) for answer in answers)

    def _by_speed(self, answer: Answer, sweep_steps: int) -> Answer:
        """Return a partial answer with the steps by which its data weight is divided.

        Its own count is far lower during a joiner's first sweep, which would outweigh the others.
        """
        if self._ctx.data_weights is None:
            return answer
        steps = sweep_steps * self._pulls.policy.speed_of(answer.sender)
        return replace(answer, steps=max(1, round(steps)))

    async def _spend_on(self, answers: Sequence[Answer], pulled: Pulled) -> None:
        numel = pulled.part.numel
        if self._sizes:
            self._began_s = self._ctx.stopwatch_s()
        if answers:
            await spend_on(self._ctx, MergeWork.DECODE, len(answers) * numel, pulled.form)
            await spend_on(self._ctx, MergeWork.STEP, numel, pulled.form)
            if pulled.form is not None:
                await spend_on_masks(self._ctx, pulled.part, answers[0].payload)

    def _share_of(self, answers: Sequence[Answer], part: Fragment) -> float:
        """Return a merge's share of the learners that were in those of the last round."""
        state = self._state
        since = int(state.versions[part.index]) - self._rule.schedule.period
        merged_in = enumerate(state.merged_in[part.index].tolist())
        recent = {m for m, at in merged_in if at >= since and m not in self._ctx.syncers}
        merged = {answer.sender for answer in answers if answer.tokens}
        return share_of_sites(merged, recent, self._ctx.data_weights)

    def _common_codec(self, part: Fragment, payloads: Sequence[Tensor]) -> BlockCodec | None:
        """Return the block codec in which all payloads are encoded, to average them directly.

        Return None if they differ, or if the learners do not use error feedback.
        """
        codec = block_codec_of(self._codec)
        if codec is None or not self._ctx.encoding.keeps_error:
            return None
        are_encoded = all(payload.nbytes == codec.num_bytes(part.numel) for payload in payloads)
        return codec if are_encoded and self._goes_by_blocks(part) else None

    def _replica_of(self, part: Fragment, payload: Tensor) -> Tensor:
        if self._subtracts_in_merge(part):
            return payload
        values = gather(self._state.point, part.slices)
        return values.sub_(self._values_of(payload, values))

    # ------------------------------------------------------------------------------- between merges

    async def _meanwhile(self) -> None:
        await self.shards.serve()
        replies = await self._updates.serve()
        if self._sizes:
            self._pulls.follow_weights(replies)
        if self._tally is not None:
            self._tally.update()
        arrived = self._ctx.arrived()
        self._buffer_pulls.serve(arrived, self._pulls.policy.reporting)
        await merge_buffers(self._ctx, arrived, self._pulls.policy.reporting)

    def _post(self, learner: int, p: int, payload: Tensor | None, step: int) -> None:
        policy = self._pulls.policy
        if not self._rule.beside:
            if policy.skips(learner, p):
                return
            if policy.catch_up.lacks(learner, p):
                payload = None
        super()._post(learner, p, payload, step)

    def _saved(self) -> dict[str, Any]:
        saved = super()._saved() | self._pulls.policy.saved() | self._buffer_pulls.saved()
        return saved | self._sizes.saved() if self._sizes else saved

    # ------------------------------------------------------------------ after a crash or a takeover

    async def repeat_broadcasts(self) -> None:
        if self._rule.moves_fragments:
            await self._release_others()
        await super().repeat_broadcasts()

    async def _repeats_update(self, pulled: Pulled, *, is_restored: bool) -> bool:
        """Do so if a learner lacks the last update of this syncer's previous process.

        The merge should wait for it, or all its steps of the outage would be too old afterwards.
        """
        if not is_restored:
            return False
        if not any(self._is_behind(answer, pulled.part) for answer in pulled.answers):
            return False
        self._state.step = pulled.step
        await self._send_update(pulled.part, pulled.step)
        return True

    async def _put_restored(self, part: Fragment, received: RestoredWeights) -> None:
        await super()._put_restored(part, received)
        if self._sizes:  # the error of partial merges is progress, which these weights may have
            self._state.residuals.pop(f"{KEPT_ERROR}{part.index}", None)

    def _repeat_versions(self, learner: int) -> None:
        if self._rule.beside or not sends_steps(self._ctx):
            return
        for part in filter(self.shards.merges, self._fragments):
            if version := self.shards.version(part):
                self._updates.post(learner, part.index, None, version)

    def _own_numel(self) -> int:
        return sum(part.numel for part in self._fragments if self.shards.merges(part))

    async def _follow_owners(self) -> None:
        owners = self._ctx.owners()
        if owners != self.shards.owners:
            self.shards.owners = owners
            await self._release_others()

    async def _release_others(self) -> None:
        """Drop the other syncers' fragments. New ones get their weights at their first merge."""
        ctx = self._ctx
        for part, is_held in zip(self._fragments, self._state.held(), strict=True):
            is_own = self.shards.merges(part)
            if not is_own:
                self._pulls.policy.release(part.index)
            # A replay begins with all fragments.
            if not (is_own and ctx.recorded("held", is_held)):
                await ctx.compute(self._release, part)
        if self._sizes:
            self._sizes.set_share(self._own_numel())

    def _release(self, part: Fragment) -> None:
        if int(self._state.versions[part.index]) != LOST:
            self._state.release(part)
        if not self.shards.merges(part):
            self._ctx.pending_weights.discard(part.index)
            self._updates.weights.forget(part)
