"""Learners (workers) must not wait for each other, so a server, the syncer, merges their work.

The syncer holds the global weights. For each fragment (a part of the parameters) it pulls the
learners' changes, averages them, takes the outer optimizer's step, and broadcasts the result.
"""

from abc import ABC, abstractmethod
from bisect import bisect
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from itertools import accumulate
from statistics import median_high
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from gossamer.codec.payloads import block_codec_of
from gossamer.comm.coding import Coding
from gossamer.comm.context import OPTIONAL, MethodState
from gossamer.comm.state import make_room
from gossamer.decoupled.letters import LOST, LetterContext
from gossamer.decoupled.merging.outer_step import OuterState
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.merging.rounding import codec_of_payload
from gossamer.decoupled.messages import Answer, RestoredWeights
from gossamer.decoupled.reports import Pulled, Reports, warn_of_restoring
from gossamer.decoupled.restoring import Restorer
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.shards import ByFragment, ByLearner
from gossamer.decoupled.token_budget import Tally, budget_of
from gossamer.decoupled.updates.downlink import FED_BACK, KEPT_ERROR, UpdateSender
from gossamer.decoupled.vectors.block_merge import (
    difference_readers,
    merge_by_blocks,
    payload_readers,
)
from gossamer.mixing.fragments import Fragment
from gossamer.mixing.merge import merge_fragment
from gossamer.outer.zero_pages import free
from gossamer.training.layout import has_blocks, new_like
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
        has_trend: `momentum` is per inner step, as in `IntervalRule`, and not per merge.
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
        return tuple(version != LOST for version in self.versions.tolist())

    def release(self, part: Fragment) -> None:
        """Give up a fragment's weights and momentum, and their memory."""
        self.versions[part.index] = LOST
        for prefix in KEPT_ERROR, FED_BACK:
            self.residuals.pop(f"{prefix}{part.index}", None)
        free(self.point, part.slices)
        free(self.momentum, part.slices)


class Averaging(NamedTuple):
    """The way in which a fragment's tensors are merged; see `merge_fragment`."""

    is_direct: Sequence[bool]
    rows: Sequence[int] | None


class SyncerFragments(ABC):
    """A syncer's operations on its fragments under either rule: restore, merge, save, send."""

    def __init__(
        self,
        ctx: LetterContext,
        state: SyncerState,
        rule: MergeRule,
        fragments: tuple[Fragment, ...],
    ) -> None:
        self._ctx = ctx
        self._state = state
        self._rule = rule
        self._fragments = fragments
        self._codec = ctx.encoding.codec_across if rule.beside else ctx.encoding.codec  # of answers
        if state.has_trend != rule.is_frequent and state.step:  # resumed with the other outer step
            state.momentum.zero_()
        state.has_trend = rule.is_frequent
        outer = OuterState(state.point, state.momentum, portable=rule.beside)
        self._updates = UpdateSender(ctx, state, fragments, outer)
        self.shards: ByLearner | ByFragment
        if rule.beside:
            follow = self._updates.take_step
            self.shards = ByLearner(
                ctx, state, rule, fragments, outer, take_step=follow, tell=self._send_update
            )
        else:
            self.shards = ByFragment(ctx, state, rule)
        self._tally = None
        budget = budget_of(ctx, in_step=rule.in_step)
        if budget is not None:
            self._tally = Tally(ctx, budget, state.trained, tells_all=rule.due_steps is not None)
        self._reports = Reports(
            ctx,
            minimum=rule.quorum,
            in_step=rule.in_step,
            due_steps=rule.due_steps or 0,
            meanwhile=self._meanwhile,
            saved=state.reports if ctx.continues else {},
            tells_speedup=rule.tells_speedup,
        )
        self._restorer = Restorer(ctx, self._updates.weights, self._reports, self._put_restored)

    @abstractmethod
    async def _meanwhile(self) -> None:
        """Do what others wait for; this is called before each wait."""

    async def repeat_broadcasts(self) -> None:
        """At start-up, resend the merge results that the learners may not have received.

        After an exact resume that is the last saved merge; after a crash, all of this syncer's
        fragments.
        """
        state = self._state
        if not state.step:
            return
        unsent_index = state.newest if self._ctx.continues else None
        for part in self._fragments:
            if self.shards.merges(part) and unsent_index in (None, part.index):
                await self._send_update(part, state.step)

    async def begin_merge(self, pulled: Pulled) -> bool:
        """Advance the global step to a pull; return False if its answers cannot be merged.

        After a crash, this first takes the fragment's newest weights back from a learner.
        """
        state = self._state
        part = pulled.part
        is_outdated = self.shards.is_outdated(part, pulled.answers)
        if is_outdated and not await self._restore(part, pulled.answers):
            state.step = pulled.step
            return False
        if await self._repeats_update(pulled, is_restored=is_outdated):
            return False
        # Versions must rise, even if the last merge was by a syncer whose step is ahead.
        state.step = max(pulled.step, int(state.versions[part.index]) + 1)
        make_room(state, pulled.learners)
        return True

    @abstractmethod
    async def _repeats_update(self, pulled: Pulled, *, is_restored: bool) -> bool:
        """Send the last update again if that must replace this merge; return whether it does."""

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
        return self.shards.version(part) >= max(answer.version for answer in answers)

    async def _put_restored(self, part: Fragment, received: RestoredWeights) -> None:
        def put() -> None:
            if received.version > int(self._state.versions[part.index]):
                self._ctx.pending_weights.discard(part.index)
            self.shards.restore(part, received)

        make_room(self._state, self.shards.learners())
        await self._ctx.compute(put)

    async def outer_gradients(self, pulled: Pulled) -> list[Answer]:
        """Return the answers, with payloads from which `mean_of` reads Theta - theta_m."""
        if self._subtracts_in_merge(pulled.part):
            return list(pulled.answers)
        return await self.shards.outer_gradients(pulled.part, pulled.answers)

    def _is_behind(self, answer: Answer, part: Fragment) -> bool:
        return answer.version < int(self._state.versions[part.index])

    def _goes_by_blocks(self, part: Fragment) -> bool:
        return has_blocks(self._state.point[: part.numel])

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

    def mean_of(
        self, part: Fragment, payloads: Sequence[Tensor], weights: Sequence[float], how: Averaging
    ) -> Tensor:
        """Return the merged pseudo-gradient of dense payloads from `outer_gradients`."""
        like = self._state.point[: part.numel]
        if not self._goes_by_blocks(part):
            values = [self._values_of(given, like) for given in payloads]
            return merge_fragment(values, weights, part.tensors, how.is_direct, how.rows)
        if self._subtracts_in_merge(part):
            readers = difference_readers(self._state.point, part.slices, payloads)
        else:
            readers = payload_readers(payloads, self._codec, like)
        delta = new_like(like)
        merge_by_blocks(readers, weights, part.tensors, how.is_direct, how.rows, out=delta)
        return delta

    def take_step(self, part: Fragment, delta: Tensor, plan: MergePlan) -> None:
        """Take the outer step along a merged pseudo-gradient, as other syncers will decode it."""
        self._updates.take_step(part, self.shards.agree(part, delta), plan)

    def _values_of(self, payload: Tensor, like: Tensor) -> Tensor:
        codec = codec_of_payload(payload, self._codec, like.numel())
        return Coding(codec).of(like).values_of(payload)

    async def publish(self, pulled: Pulled, merged: list[tuple[int, int]], plan: MergePlan) -> None:
        """Conclude a merge, save it if each one is saved, and then broadcast its result."""
        if self.conclude(pulled, merged):
            await self.save(pulled.part)
            await self.shards.hand_on(pulled.part, self._state.step, plan.occasion)
            await self.broadcast(pulled.part)

    def conclude(self, pulled: Pulled, merged: list[tuple[int, int]]) -> bool:
        """Record a finished merge's metrics, and return whether to broadcast its result now.

        `merged` has the tokens and steps of each merged learner. The answers in `pulled` are freed.
        """
        self._ctx.record("merged_learners", float(len(merged)))
        for tokens, steps in merged:
            self._ctx.record("merged_tokens", float(tokens))
            self._ctx.record("merged_steps", float(steps))
        self._note_merge(pulled, merged)
        lacks = any(self._is_behind(answer, pulled.part) for answer in pulled.answers)
        pulled.answers.clear()  # or they would take up memory beside those of the next merge
        return self._reports.may_send_update(pulled.part.index, repeats=lacks and not merged)

    def _note_merge(self, pulled: Pulled, merged: list[tuple[int, int]]) -> None:  # noqa: B027
        """Note a merge whose arithmetic is done."""

    def _saved(self) -> dict[str, Any]:
        """Return `SyncerState.reports`."""
        return self._reports.saved()

    async def save(self, part: Fragment) -> None:
        """Checkpoint the syncer's state after a merge of the fragment `part`."""
        self._state.reports = self._saved()
        self._state.newest = part.index
        await self._ctx.checkpoint(self._state)

    async def broadcast(self, part: Fragment) -> None:
        """Send a fragment's merge result to the learners."""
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
        for learner in learners:
            if learner not in fetching:
                self._post(learner, p, payload, step)

    def _post(self, learner: int, p: int, payload: Tensor | None, step: int) -> None:
        self._updates.post(learner, p, payload, step)
