"""Learners (workers) must not wait for each other, so a server, the syncer, merges their work.

The syncer holds the global weights. For each fragment (a part of the parameters) it pulls the
learners' changes, averages them, takes the outer optimizer's step, and broadcasts the result.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate
from statistics import median_high
from typing import Any, ClassVar

from torch import Tensor

from gossamer.codec.blocks import BlockCodec
from gossamer.codec.payloads import block_codec_of
from gossamer.comm.coding import Coding
from gossamer.comm.context import OPTIONAL, MethodState
from gossamer.comm.state import make_room
from gossamer.comm.syncers.codec_costs import spend_on, spend_on_masks
from gossamer.comm.syncers.former_outer_step import FormerOuterStep
from gossamer.comm.syncers.learners.buffer_merges import merge_buffers
from gossamer.comm.syncers.letters import LOST, LetterContext
from gossamer.comm.syncers.message_size import MessageSizes, may_be_partial
from gossamer.comm.syncers.messages import Answer, RestoredWeights
from gossamer.comm.syncers.outer_step import FixedOuterStep, IntervalOuterStep, MergeKind, OuterStep
from gossamer.comm.syncers.precision import answer_widths, codec_of_payload
from gossamer.comm.syncers.rule import MergeRule
from gossamer.comm.syncers.serving.overlap import OverlappedPulls
from gossamer.comm.syncers.shards import ByFragment, ByLearner
from gossamer.comm.syncers.timing.former_merge_policy import FormerMergePolicy
from gossamer.comm.syncers.timing.merge_policy import MergePolicy
from gossamer.comm.syncers.timing.reports import Pulled, Reports, warn_of_restoring
from gossamer.comm.syncers.token_budget import Tally, budget_of
from gossamer.comm.syncers.updates.downlink import FED_BACK, KEPT_ERROR, UpdateSender, sends_steps
from gossamer.comm.syncers.updates.restoring import Restorer
from gossamer.comm.syncers.vectors.block_merge import (
    EncodedMean,
    difference_readers,
    merge_by_blocks,
    payload_readers,
)
from gossamer.comm.syncers.vectors.partial_merge import refers_to_weights
from gossamer.migrations.releases import is_before
from gossamer.mixing.costs import MergeWork
from gossamer.mixing.fragments import Fragment
from gossamer.mixing.merge import APART_STEPS, merge_fragment, weights_if_apart
from gossamer.outer.rule import OuterValues, outer_rule
from gossamer.outer.zero_pages import free
from gossamer.training.layout import gather, has_blocks, new_like
from gossamer.utils.host_memory import keeping_blocks

_KEPT_BYTES_MAX = 1 << 29


@dataclass(kw_only=True)
class SyncerState(MethodState):
    """The checkpointed state of a syncer, the server that holds the global weights.

    A checkpoint of it follows a merge, and is taken before the result is broadcast.

    Args:
        point, momentum: the global weights and the outer momentum [P], or a `SyncerShare` of them.
        versions: the global step of each fragment's last merge.
        merged_in, merged_tokens: [fragments, learners]; see `Update`.
        reports, trained: the saved state of `Reports` and `MergePolicy`, and that of `Tally`.
        step, newest: the global step and the fragment of the last merge.
        unsent: the `base_version` and `checksum` of that merge's `StepUpdate`.
        has_trend: `momentum` is per inner step, as in `IntervalOuterStep`, and not per merge.
    """

    by_learner: ClassVar[tuple[str, ...]] = ("merged_in", "merged_tokens")
    in_parts: ClassVar[tuple[str, ...]] = ("point", "momentum")
    recovers_merges: ClassVar[bool] = True

    point: Tensor
    momentum: Tensor
    versions: Tensor
    merged_in: Tensor
    merged_tokens: Tensor
    reports: dict[str, Any] = field(default_factory=dict)
    step: int = 0
    newest: int | None = None
    trained: dict[str, int] = field(default_factory=dict)
    unsent: list[int] = field(default_factory=list, metadata=OPTIONAL)
    has_trend: bool = field(default=False, metadata=OPTIONAL)

    def note_lost(self) -> None:
        self.versions.fill_(LOST)

    def held(self) -> tuple[bool, ...]:
        """Return for each fragment whether this state has its weights."""
        return tuple((self.versions != LOST).tolist())

    def release(self, part: Fragment) -> None:
        """Give up a fragment's weights and momentum, and their memory."""
        self.versions[part.index] = LOST
        for prefix in KEPT_ERROR, FED_BACK:
            self.residuals.pop(f"{prefix}{part.index}", None)
        free(self.point, part.slices)
        free(self.momentum, part.slices)


def _outer_step(
    ctx: LetterContext, state: SyncerState, rule: MergeRule, values: OuterValues
) -> OuterStep:
    given = state.point, state.momentum, values
    if not rule.is_frequent:
        return FixedOuterStep(*given, portable=rule.beside)
    if rule.by_interval is not None:
        return IntervalOuterStep(*given, rule=rule.by_interval)
    return FormerOuterStep(
        *given,
        run_steps=ctx.num_rounds * rule.schedule.period,
        rare=outer_rule(ctx.num_workers, ctx.num_rounds, rule.schedule.period),
        trend=1.0 if is_before(rule.release, "0.8.0") else 0.0,
        batch_divisor=rule.batch_divisor,
    )


class SyncerFragments:
    """A syncer's operations on its model fragments: pull from learners, merge, save, broadcast.

    Args:
        values: the outer optimizer's learning rate and momentum.
    """

    def __init__(
        self,
        ctx: LetterContext,
        state: SyncerState,
        rule: MergeRule,
        fragments: tuple[Fragment, ...],
        values: OuterValues,
    ) -> None:
        self._ctx = ctx
        self._state = state
        self._rule = rule
        self._fragments = fragments
        self._codec = ctx.encoding.codec_across if rule.beside else ctx.encoding.codec  # of answers
        if state.has_trend != rule.is_frequent and state.step:  # resumed with the other outer step
            state.momentum.zero_()
        state.has_trend = rule.is_frequent
        self._outer = _outer_step(ctx, state, rule, values)
        self._may_be_apart = False  # the replicas; see `weights_if_apart`
        self._are_apart = False
        self._share = 1.0  # of the merge under way; see `_share_of`
        self._is_partial = False  # likewise
        self._began_s = 0.0  # its arithmetic
        self._updates = UpdateSender(ctx, state, fragments, self._outer)
        self.shards: ByLearner | ByFragment
        if rule.beside:
            follow = self._updates.take_step
            self.shards = ByLearner(
                ctx, state, rule, fragments, self._outer, take_step=follow, tell=self._send_update
            )
        else:
            self.shards = ByFragment(ctx, state, rule)
        self._tally = None
        budget = budget_of(ctx, in_step=rule.in_step)
        if budget is not None:
            self._tally = Tally(ctx, budget, state.trained, tells_all=rule.due_steps is not None)
        saved = state.reports if ctx.continues else {}
        self._reports = Reports(
            ctx,
            minimum=rule.quorum,
            in_step=rule.in_step,
            due_steps=rule.due_steps or 0,
            meanwhile=self._meanwhile,
            saved=saved,
            tells_speedup=rule.tells_speedup,
        )
        self._sizes = None
        if may_be_partial(ctx, fragments):
            numel = sum(part.numel for part in fragments)
            self._sizes = MessageSizes(
                ctx, self._own_numel(), saved, rule.release, model_numel=numel
            )
            self._updates.relearning = self._sizes.relearning
        self._restorer = Restorer(ctx, self._updates.weights, self._reports, self._put_restored)
        self._pulls = None  # under the paper's rule
        if rule.due_steps is None:
            sizes = [round(part.numel * ctx.rules.size_scale) for part in fragments]
            kind = MergePolicy if ctx.rules.logs_updates else FormerMergePolicy
            policy = kind(rule, sizes, saved, ctx.rules, answer_widths(ctx.encoding))
            self._pulls = OverlappedPulls(
                ctx,
                policy,
                self._reports,
                self.shards,
                fragments,
                self._sizes,
                self._repeat_versions,
            )
            if rule.moves_fragments:
                self._pulls.follow_owners = self._follow_owners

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
            if self._pulls and not is_own:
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

    async def _meanwhile(self) -> None:
        await self.shards.serve()
        replies = await self._updates.serve()
        if self._pulls and self._sizes:
            self._pulls.follow_weights(replies)
        if self._rule.in_step:
            self._reports.warn_if_ahead(self._state.step, self._rule.schedule.period)
        if self._tally is not None:
            self._tally.update()
        if self._pulls and self._ctx.rules.trains_in_turns:
            await merge_buffers(self._ctx, self._pulls.policy.reporting)

    async def repeat_broadcasts(self) -> None:
        """At start-up, resend the merge results that the learners may not have received.

        After an exact resume that is the last saved merge; after a crash, all of this syncer's
        fragments.
        """
        state = self._state
        if self._rule.moves_fragments:
            await self._release_others()
        if not state.step:
            return
        unsent_index = state.newest if self._ctx.continues else None
        for part in self._fragments:
            if self.shards.merges(part) and unsent_index in (None, part.index):
                await self._send_update(part, state.step)

    async def gather_and_pull(self) -> Pulled:
        """Wait for the learners' answers for the next merge, and advance the global step to it."""
        state = self._state
        while True:
            if self._pulls:
                pulled = await self._pulls.next(state.step)
            else:
                pulled = await self._pull_quorum()
            part = pulled.part
            is_outdated = self.shards.is_outdated(part, pulled.answers, self._rule.schedule.period)
            if is_outdated and not await self._restore(part, pulled.answers):
                state.step = pulled.step
                continue
            if is_outdated and self._would_leave_out(pulled):
                state.step = pulled.step
                await self._send_update(part, pulled.step)
                continue
            version = int(state.versions[part.index])
            catches_up = self._rule.in_step and self._ctx.rules.syncers_catch_up
            if catches_up and version >= pulled.step:
                # That merge is done. Another would take the step of one that learners wait for.
                state.step = max(pulled.step, version - self._rule.schedule.period)
                await self._send_update(part, version)
                continue
            # Versions must rise, even if the last merge was by a syncer whose step is ahead.
            state.step = max(pulled.step, version + 1)
            make_room(state, pulled.learners)
            return pulled

    def _would_leave_out(self, pulled: Pulled) -> bool:
        """Return whether a learner lacks the last update of this syncer's previous process.

        The merge should wait for it, or all its steps of the outage would be too old afterwards.
        """
        if not (self._pulls and self._ctx.rules.logs_updates):
            return False
        return any(self._is_behind(answer, pulled.part) for answer in pulled.answers)

    async def _pull_quorum(self) -> Pulled:
        """Follow progress reports until a fragment is due; request it from punctual learners."""
        while True:
            step = self._state.step + 1
            due = self._rule.schedule.due(step)
            if due is not None and self.shards.merges(self._fragments[due]):
                part = self._fragments[due]
                learners = await self._reports.gather(step, grace=self._rule.grace)
                take = partial(self.shards.answer, part=part, step=step)
                answers = await self._reports.pull(learners, step, due, take)
                return Pulled(part, step, learners, answers)
            await self._reports.gather(step, grace=0.0)
            self._state.step = step

    async def _restore(self, part: Fragment, answers: list[Answer]) -> bool:
        """Recover a fragment's global weights from the learner with the newest version of them.

        Return whether that succeeded.
        """
        if not answers or self.shards.awaits_copy(part):
            return False
        is_takeover = self._rule.moves_fragments and not self._state.held()[part.index]
        received = await self._restorer.restore(part, answers)
        if received is None:
            return False
        if not is_takeover:
            warn_of_restoring(self._ctx, received.sender)
        if self._tally is not None:
            self._tally.raise_to(received.total_tokens)
        # In place of a learner that has gone, one with older values may have answered.
        is_newest = self.shards.version(part) >= max(answer.version for answer in answers)
        return is_newest or not self._ctx.rules.restores_any_merge

    async def _put_restored(self, part: Fragment, received: RestoredWeights) -> None:
        def put() -> None:
            if received.version > int(self._state.versions[part.index]):
                self._ctx.pending_weights.discard(part.index)
            self.shards.restore(part, received)

        if self._ctx.rules.restores_any_merge:
            make_room(self._state, self.shards.learners())
        await self._ctx.compute(put)
        if self._sizes:  # the error of partial merges is progress, which these weights may have
            self._state.residuals.pop(f"{KEPT_ERROR}{part.index}", None)

    async def outer_gradients(self, pulled: Pulled) -> list[Answer]:
        """Return the learners' answers that can be merged, with payloads prepared for `merge`.

        The default method drops answers that are based on an outdated version of the fragment, and
        configures the coming outer step here.
        """
        answers = list(pulled.answers)
        if not self._subtracts_in_merge(pulled.part):
            answers = await self.shards.outer_gradients(pulled.part, answers)
        if self._rule.due_steps is not None:
            return answers
        # Work on an older version would undo the merges since.
        answers = [answer for answer in answers if not self._is_behind(answer, pulled.part)]
        if self._sizes and self._cannot_read(answers, pulled):
            self._sizes.dense_next.add(pulled.part.index)
            answers = []  # their learners keep that work
        await self._spend_on(answers, pulled)
        kind, steps, *_ = pulled.occasion
        self._is_partial = pulled.form is not None
        if pulled.form is not None:  # a slice has the steps of a whole sweep
            steps *= pulled.form.num_slices
            answers = [self._by_speed(answer, steps) for answer in answers]
        self._outer.occasion = pulled.occasion._replace(steps=steps)
        if self._is_partial and self._updates.relearning is not None:
            self._outer.occasion = self._updates.relearning.limited(self._outer.occasion)
        self._updates.is_last = kind != MergeKind.USUAL and self._sizes is not None
        has_shared_data = self._ctx.data_weights is None
        self._may_be_apart = steps > APART_STEPS and has_shared_data and kind == MergeKind.OVERDUE
        self._share = 1.0
        if kind == MergeKind.LAST:
            self._share = self._share_of(answers, pulled.part)
        if self._ctx.encoding.keeps_error:
            # Learners that round their answers have weighed the cost of precision already.
            self._updates.is_precise = any(answer.is_precise for answer in answers)
        else:
            self._updates.is_precise = kind != MergeKind.USUAL
        return answers

    def _cannot_read(self, answers: Sequence[Answer], pulled: Pulled) -> bool:
        """Return whether partial answers have masks for weights that this syncer still fetches."""
        if pulled.form is None or pulled.part.index not in self._ctx.pending_weights:
            return False
        return any(refers_to_weights(pulled.part, answer.payload) for answer in answers)

    def _by_speed(self, answer: Answer, sweep_steps: int) -> Answer:
        """Return a partial answer with the steps by which its data weight is divided.

        Its own count is far lower during a joiner's first sweep, which would outweigh the others.
        """
        if self._ctx.data_weights is None or self._pulls is None:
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
        """Return the weighted share of the recently active learners that take part in a merge.

        It scales a merge that an exiting learner has requested. Learners finish one after the
        other, and the last one must not get more weight than it had in earlier merges.
        """
        state = self._state
        shares = self._ctx.data_weights
        since = int(state.versions[part.index]) - self._rule.schedule.period
        contributors = {answer.sender for answer in answers if answer.tokens}
        merged_in = enumerate(state.merged_in[part.index].tolist())
        recent = contributors | {
            m for m, at in merged_in if at >= since and m not in self._ctx.syncers
        }
        weights = {m: shares[m] if shares else 1 for m in sorted(recent)}
        merged = sum(weights[m] for m in sorted(contributors))
        return merged / sum(weights.values()) if merged else 1.0

    def _is_behind(self, answer: Answer, part: Fragment) -> bool:
        return answer.version < int(self._state.versions[part.index])

    def _goes_by_blocks(self, part: Fragment) -> bool:
        return self._ctx.rules.merges_by_blocks and has_blocks(self._state.point[: part.numel])

    def _subtracts_in_merge(self, part: Fragment) -> bool:
        """Return whether answers are raw weights, turned into pseudo-gradients block by block."""
        are_raw_weights = self._ctx.encoding.is_exact and not self._rule.beside
        return are_raw_weights and self._goes_by_blocks(part)

    def reusing_memory(self) -> AbstractContextManager[None]:
        """Return a context in which each merge reuses the previous merge's host memory.

        Page faults on fresh memory cost more than a copy.
        """
        usual = self._state.point[: median_high(part.numel for part in self._fragments)]
        codec = block_codec_of(self._codec)
        answer = usual.nbytes if codec is None else codec.num_bytes(usual.numel())
        of_one_merge = [usual.nbytes] + [answer] * (self._ctx.num_workers + 1)
        sizes = 2 * of_one_merge  # merges overlap
        return keeping_blocks(sizes[: bisect(list(accumulate(sizes)), _KEPT_BYTES_MAX)])

    def merge(
        self,
        part: Fragment,
        payloads: Sequence[Tensor],
        weights: Sequence[float],
        *,
        is_direct: Sequence[bool],
        rows: Sequence[int] | None,
    ) -> None:
        """Average the learners' pseudo-gradients for a fragment, and take the outer step.

        `payloads` come from `outer_gradients`; the other arguments are those of `merge_fragment`.
        """
        if self._is_partial:
            self._updates.take_partial_step(part, payloads, weights)
            return
        like = self._state.point[: part.numel]
        has_weights = not (like.is_meta or part.index in self._ctx.pending_weights)
        if self._may_be_apart and has_weights:
            given = list(weights)
            weights = weights_if_apart(given, lambda index: self._replica_of(part, payloads[index]))
            self._are_apart = weights != given
        codec = self._common_codec(part, payloads) if all(is_direct) else None
        if codec:
            mean = EncodedMean(payloads, weights, codec)
            if self._share == 1 and not self._rule.beside:  # nothing changes the mean
                self._updates.take_step(part, mean)
                return
            delta = mean.decoded(like)
        elif self._goes_by_blocks(part):
            if self._subtracts_in_merge(part):
                readers = difference_readers(self._state.point, part.slices, payloads)
            else:
                readers = payload_readers(payloads, self._codec, like)
            delta = new_like(like)
            merge_by_blocks(readers, weights, part.tensors, is_direct, rows, out=delta)
        else:
            values = [self._values_of(given, like) for given in payloads]
            delta = merge_fragment(values, weights, part.tensors, is_direct, rows)
        if self._share != 1 and not delta.is_meta:
            delta = delta * self._share
        self._updates.take_step(part, self.shards.agree(part, delta))

    def _common_codec(self, part: Fragment, payloads: Sequence[Tensor]) -> BlockCodec | None:
        """Return the block codec in which all payloads are encoded, to average them directly.

        Return None if they differ, or if the learners do not use error feedback.
        """
        codec = block_codec_of(self._codec)
        if codec is None or not self._ctx.encoding.keeps_error:  # else match earlier releases
            return None
        are_encoded = all(payload.nbytes == codec.num_bytes(part.numel) for payload in payloads)
        return codec if are_encoded and self._goes_by_blocks(part) else None

    def _replica_of(self, part: Fragment, payload: Tensor) -> Tensor:
        if self._subtracts_in_merge(part):
            return payload
        values = gather(self._state.point, part.slices)
        return values.sub_(self._values_of(payload, values))

    def _values_of(self, payload: Tensor, like: Tensor) -> Tensor:
        codec = codec_of_payload(payload, self._codec, like.numel())
        return Coding(codec).of(like).values_of(payload)

    def conclude(self, pulled: Pulled, merged: list[tuple[int, int]]) -> bool:
        """Record a finished merge's metrics, and return whether to broadcast its result now.

        `merged` has the tokens and steps of each merged learner. The answers in `pulled` are freed.
        """
        self._ctx.record("merged_learners", float(len(merged)))
        for tokens, steps in merged:
            self._ctx.record("merged_tokens", float(tokens))
            self._ctx.record("merged_steps", float(steps))
        if self._sizes and merged:
            seconds = self._ctx.stopwatch_s() - self._began_s
            self._sizes.note_merge(pulled.part, pulled.learners, seconds)
        if self._are_apart:
            self._ctx.warn_once(
                "replicas apart",
                "without merges the sites' models have moved too far apart to be averaged: the "
                "run continues mostly from one of them, and the others' unmerged steps count "
                "little",
            )
        lacks = any(self._is_behind(answer, pulled.part) for answer in pulled.answers)
        pulled.answers.clear()  # or they would take up memory beside those of the next merge
        return self._reports.may_send_update(pulled.part.index, repeats=lacks and not merged)

    async def save(self, part: Fragment) -> None:
        """Checkpoint the syncer's state after a merge of the fragment `part`."""
        self._state.reports = self._reports.saved()
        if self._pulls:
            self._state.reports |= self._pulls.policy.saved()
        if self._sizes:
            self._state.reports |= self._sizes.saved()
        self._state.newest = part.index
        await self._ctx.checkpoint(self._state)

    async def broadcast(self, part: Fragment) -> None:
        """Send a fragment's merge result to the learners, and to other syncers that hold it."""
        await self.shards.hand_on(part, self._state.step)
        await self._send_update(part, self._state.step)

    async def _send_update(self, part: Fragment, step: int) -> None:
        """Send a fragment's update to this syncer's learners, labelled with global `step`."""
        state = self._state
        p = part.index
        version = int(state.versions[p])
        if version == LOST:
            return
        payload = await self._updates.payload(part)
        learners = self.shards.learners()
        make_room(state, learners)
        fetching = self._ctx.fetching()
        policy = self._pulls.policy if self._pulls and not self._rule.beside else None
        for learner in learners:
            if learner in fetching or (policy and policy.skips(learner, p)):
                continue
            lacks = policy and self._ctx.rules.logs_updates and policy.catch_up.lacks(learner, p)
            self._updates.post(learner, p, None if lacks else payload, step)
