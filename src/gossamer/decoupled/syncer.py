"""Learners (workers) must not wait for each other, so a server, the syncer, merges their work.

The syncer holds the global weights. For each fragment (a part of the parameters) it pulls the
learners' changes, averages them, takes the outer optimizer's step, and broadcasts the result.
"""

from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from gossamer.comm.context import OPTIONAL, MethodState
from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.mixing.merge import token_weight
from gossamer.comm.state import make_room
from gossamer.decoupled.letters import LOST, LetterContext
from gossamer.decoupled.merging.outer_step import Occasion, OuterState
from gossamer.decoupled.merging.plan import answer_weight
from gossamer.decoupled.messages import Answer, RestoredWeights
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.shards import ByFragment, ByLearner
from gossamer.decoupled.updates.downlink import FED_BACK, KEPT_ERROR, UpdateSender
from gossamer.outer.zero_pages import free

type MergedWork = list[tuple[int, int]]
"""The tokens and the steps of each learner in a merge."""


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
