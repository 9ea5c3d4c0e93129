"""Learners (workers) must not wait for each other, so a server, the syncer, merges their work.

The syncer holds the global weights. For each fragment (a part of the parameters) it pulls the
learners' changes, averages them, takes the outer optimizer's step, and broadcasts the result. That
step's pseudo-gradient is the weighted mean of the answers; `DenseMean` takes it of dense ones.
"""

from bisect import bisect
from collections.abc import Container, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from itertools import accumulate
from statistics import median_high
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from gossamer.comm.codec.blocks import BlockCodec
from gossamer.comm.codec.payloads import block_codec_of
from gossamer.comm.coding import Coding
from gossamer.comm.context import OPTIONAL, MethodState
from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.mixing.merge import merge_fragment, token_weight
from gossamer.comm.state import make_room
from gossamer.core.tensors.host_memory import keeping_blocks
from gossamer.decoupled.letters import LOST, LetterContext
from gossamer.decoupled.merging.outer_step import Occasion, OuterState
from gossamer.decoupled.merging.plan import answer_weight
from gossamer.decoupled.merging.rounding import codec_of_payload
from gossamer.decoupled.messages import Answer, RestoredWeights
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.shards import ByFragment, ByLearner
from gossamer.decoupled.updates.downlink import FED_BACK, KEPT_ERROR, UpdateSender
from gossamer.decoupled.vectors.block_merge import (
    difference_readers,
    merge_by_blocks,
    payload_readers,
)
from gossamer.outer.zero_pages import free
from gossamer.training.layout import gather, has_blocks, new_like

type MergedWork = list[tuple[int, int]]
"""The tokens and the steps of each learner in a merge."""
_KEPT_BYTES_MAX = 1 << 29


class Admitted(NamedTuple):
    """The answers that a merge takes; all lists are empty if there is nothing to merge."""

    payloads: list[Tensor]
    weights: list[float]
    work: MergedWork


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

    def begin_merge(self, part: Fragment, step: int, learners: Sequence[int]) -> None:
        """Advance the global step to that of a pull from these learners."""
        # Versions must rise, even if the last merge was by a syncer whose step is ahead.
        self.step = max(step, int(self.versions[part.index]) + 1)
        make_room(self, learners)

    @contextmanager
    def merging(
        self, part: Fragment, answers: Sequence[Answer], data_weights: Sequence[float] | None
    ) -> Iterator[Admitted]:
        """Count the answers with new work as merged; the version rises after the outer step.

        The caller takes that step in the context, and all within one `Context.compute`.
        """
        p = part.index
        fresh = [
            answer
            for answer in answers
            if token_weight(answer.tokens, answer.steps) > 0
            # A learner that has not received the last merge it was in would be counted twice.
            and answer.version >= int(self.merged_in[p, answer.sender])
        ]
        shares = [None if data_weights is None else data_weights[own.sender] for own in fresh]
        work = [(answer.tokens, answer.steps) for answer in fresh]
        weights = [answer_weight(*own, share) for own, share in zip(work, shares, strict=True)]
        if not any(weights):
            yield Admitted([], [], [])
            return
        for answer in fresh:
            self.merged_in[p, answer.sender] = self.step
            self.merged_tokens[p, answer.sender] = answer.tokens
        yield Admitted([answer.payload for answer in fresh], weights, work)
        self.versions[p] = self.step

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


def record_merge(ctx: LetterContext, merged: MergedWork) -> None:
    """Record the metrics of a finished merge."""
    ctx.record("merged_learners", float(len(merged)))
    for tokens, steps in merged:
        ctx.record("merged_tokens", float(tokens))
        ctx.record("merged_steps", float(steps))


class GlobalModel:
    """A syncer's fragments of the global weights: it steps them, saves them and sends them.

    Args:
        error_is_progress: the kept rounding error has progress that restored weights may have too,
            as with partial merges.

    Attributes:
        shards: the division of the work among the syncers.
        updates: takes outer steps, and encodes their results.
    """

    def __init__(
        self,
        ctx: LetterContext,
        state: SyncerState,
        rule: MergeRule,
        fragments: Sequence[Fragment],
        *,
        error_is_progress: bool = False,
    ) -> None:
        self._ctx = ctx
        self._state = state
        self._fragments = fragments
        self._error_is_progress = error_is_progress
        if state.has_trend != rule.is_frequent and state.step:  # resumed with the other outer step
            state.momentum.zero_()
        state.has_trend = rule.is_frequent
        outer = OuterState(state.point, state.momentum, portable=rule.beside)
        self.updates = UpdateSender(ctx, state, fragments, outer)
        self.shards: ByLearner | ByFragment
        if rule.beside:
            follow = self.updates.take_step
            self.shards = ByLearner(
                ctx, state, rule, fragments, outer, take_step=follow, tell=self.send_update
            )
        else:
            self.shards = ByFragment(ctx, state, rule)

    async def put_restored(self, part: Fragment, received: RestoredWeights) -> None:
        """Store a learner's weights of a fragment, if they are newer."""

        def put() -> None:
            if received.version > int(self._state.versions[part.index]):
                self._ctx.pending_weights.discard(part.index)
            self.shards.restore(part, received)

        make_room(self._state, self.shards.learners())
        await self._ctx.compute(put)
        if self._error_is_progress:
            self._state.residuals.pop(f"{KEPT_ERROR}{part.index}", None)

    async def save(self, part: Fragment, occasion: Occasion) -> None:
        """Checkpoint a fragment's merge, and then pass it to the syncers that hold copies."""
        self._state.newest = part.index
        await self._ctx.checkpoint(self._state)
        await self.shards.hand_on(part, self._state.step, occasion)

    async def send_update(
        self,
        part: Fragment,
        step: int,
        *,
        skipped: Container[int] = (),
        lacking: Container[int] = (),
    ) -> None:
        """Send a fragment's update to this syncer's learners, labelled with global `step`.

        Args:
            skipped, lacking: the learners that get nothing, and those that get only the version.
        """
        if int(self._state.versions[part.index]) == LOST:
            return
        payload = await self.updates.payload(part)
        learners = self.shards.learners()
        make_room(self._state, learners)
        fetching = self._ctx.fetching()
        for learner in learners:
            if learner not in fetching and learner not in skipped:
                self.updates.post(
                    learner, part.index, None if learner in lacking else payload, step
                )

    def unsent(self) -> Iterator[Fragment]:
        """At start-up, yield the fragments whose last updates the learners may not have received.

        After an exact resume that is the last saved merge's; after a crash, all of this syncer's.
        """
        if not self._state.step:
            return
        unsent_index = self._state.newest if self._ctx.continues else None
        for part in self._fragments:
            if self.shards.merges(part) and unsent_index in (None, part.index):
                yield part


class Averaging(NamedTuple):
    """The way in which a fragment's tensors are merged; see `merge_fragment`."""

    is_direct: Sequence[bool]
    rows: Sequence[int] | None


class DenseMean:
    """Averages the payloads of a syncer's dense answers.

    Args:
        weights: the syncer's global weights.
        averagings: one for each fragment.
    """

    def __init__(
        self, ctx: LetterContext, weights: Tensor, rule: MergeRule, averagings: Sequence[Averaging]
    ) -> None:
        self._ctx = ctx
        self._weights = weights
        self._averagings = averagings
        self._codec = ctx.encoding.codec_across if rule.beside else ctx.encoding.codec  # of answers
        self._gets_raw_weights = ctx.encoding.is_exact and not rule.beside

    def subtracts(self, part: Fragment) -> bool:
        """Return whether `of` takes raw weights, and subtracts them from Theta block by block."""
        return self._gets_raw_weights and has_blocks(self._like(part))

    def of(self, part: Fragment, payloads: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        """Return the merged pseudo-gradient of a fragment."""
        like = self._like(part)
        is_direct, rows = self._averagings[part.index]
        if not has_blocks(like):
            values = [self._values_of(given, like) for given in payloads]
            return merge_fragment(values, weights, part.tensors, is_direct, rows)
        if self.subtracts(part):
            readers = difference_readers(self._weights, part.slices, payloads)
        else:
            readers = payload_readers(payloads, self._codec, like)
        delta = new_like(like)
        merge_by_blocks(readers, weights, part.tensors, is_direct, rows, out=delta)
        return delta

    def common_codec(self, part: Fragment, payloads: Sequence[Tensor]) -> BlockCodec | None:
        """Return the block codec in which all payloads can be averaged directly; None if none.

        That needs a plain average, and learners that keep their rounding errors.
        """
        codec = block_codec_of(self._codec)
        is_plain = all(self._averagings[part.index].is_direct)
        if codec is None or not (is_plain and self._ctx.encoding.keeps_error):
            return None
        are_encoded = all(payload.nbytes == codec.num_bytes(part.numel) for payload in payloads)
        return codec if are_encoded and has_blocks(self._like(part)) else None

    def replica_of(self, part: Fragment, payload: Tensor) -> Tensor:
        """Return the weights of the learner that has sent a payload."""
        if self.subtracts(part):
            return payload
        values = gather(self._weights, part.slices)
        return values.sub_(self._values_of(payload, values))

    def reusing_memory(self, fragments: Sequence[Fragment]) -> AbstractContextManager[None]:
        """Return a context in which each merge reuses the previous merge's host memory.

        Page faults on fresh memory cost more than a copy.
        """
        usual = self._weights[: median_high(part.numel for part in fragments)]
        codec = block_codec_of(self._codec)
        answer = usual.nbytes if codec is None else codec.num_bytes(usual.numel())
        of_one_merge = [usual.nbytes] + [answer] * (self._ctx.num_workers + 1)
        sizes = 2 * of_one_merge  # merges overlap
        return keeping_blocks(sizes[: bisect(list(accumulate(sizes)), _KEPT_BYTES_MAX)])

    def _like(self, part: Fragment) -> Tensor:
        return self._weights[: part.numel]

    def _values_of(self, payload: Tensor, like: Tensor) -> Tensor:
        codec = codec_of_payload(payload, self._codec, like.numel())
        return Coding(codec).of(like).values_of(payload)
