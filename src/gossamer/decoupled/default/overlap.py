"""The syncer's `MergePolicy` does no I/O, so this module reads and sends its messages.

Pulls (requests for a fragment of the learners' parameters) overlap with training and with each
other. Answers stay unread in the mailbox until their merge, so that a checkpoint needs only plain
values.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from gossamer.decoupled.default import merge_policy
from gossamer.decoupled.default.merge_policy import ClosePull, MergePolicy, OpenPull
from gossamer.decoupled.default.message_size import MessageSizes
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.merging.outer_step import Occasion
from gossamer.decoupled.messages import (
    LastMergeRequest,
    Pull,
    WeightsReceipt,
    read_all,
    send,
)
from gossamer.decoupled.reports import Pulled, Reports
from gossamer.decoupled.shards import ByFragment
from gossamer.decoupled.updates.downlink import SentReply
from gossamer.mixing.fragments import Fragment

_log = logging.getLogger(__name__)


@dataclass
class _LazySet:
    """A set that calls `has` for each membership test, so that only needed lookups happen.

    The recording for replays counts every query of the network.
    """

    has: Callable[[int], bool]

    def __contains__(self, member: Any) -> bool:
        return self.has(member)


@dataclass
class OverlappedPulls:
    """A syncer's loop that requests model fragments from the learners and collects the answers.

    It turns messages into events for `MergePolicy`, and carries out the policy's actions.
    """

    ctx: LetterContext
    policy: MergePolicy
    reports: Reports
    shards: ByFragment
    fragments: Sequence[Fragment]
    sizes: MessageSizes | None = None  # None: all merges are dense
    repeat_versions: Callable[[int], None] = lambda learner: None
    follow_owners: Callable[[], Awaitable[None]] | None = None  # None: no fragment moves

    async def next(self, merged_step: int) -> Pulled:
        """Request fragments as they become due, and return the first that is ready to be merged.

        `merged_step` is the global step of the previous merge.
        """
        self.policy.handle(merge_policy.Merged(merged_step))
        while True:
            if self.follow_owners is not None:
                await self.follow_owners()
            await self.reports.meanwhile()  # even if one merge follows the other without a wait
            self._pull_due()
            waiting = self.policy.open_fragments()
            arrived = set(self.ctx.arrived()) if waiting else set()
            for p, step in waiting.items():
                pulled = await self._close_if_complete(self.fragments[p], step, arrived)
                if pulled and (pulled.answers or self.policy.learners()):  # else no learner is left
                    return pulled
            await self.reports.wait()

    def follow_weights(self, replies: Sequence[SentReply]) -> None:
        """Tell the policy who has caught up, and who is behind, as these new replies show."""
        for receipt in read_all(self.ctx, WeightsReceipt):
            if receipt.part >= len(self.fragments):
                continue
            if receipt.version == self.shards.version(self.fragments[receipt.part]):
                self.policy.handle(merge_policy.CaughtUp(receipt.sender, receipt.part))
        for learner, p, is_short in replies:
            # Merges wait for the last few updates, or a learner would never draw level.
            event = merge_policy.CaughtUp if is_short else merge_policy.Behind
            self.policy.handle(event(learner, p))
        self.policy.catch_up.keep_only(self._own_fragments())

    def _own_fragments(self) -> _LazySet:
        fragments = self.fragments
        return _LazySet(lambda p: p < len(fragments) and self.shards.merges(fragments[p]))

    def _pull_due(self) -> None:
        ctx = self.ctx
        policy = self.policy
        shards = self.shards
        fragments = self.fragments
        for event in self.reports.collect():
            for repeat in policy.handle(event):
                assert isinstance(repeat, merge_policy.RepeatVersions)
                self.repeat_versions(repeat.learner)
        in_charge = self._own_fragments()
        for last in read_all(ctx, LastMergeRequest):
            # A learner with an older version asks again when its update has come.
            if last.part in in_charge and last.version >= shards.version(fragments[last.part]):
                policy.handle(last)
        for action in policy.handle(merge_policy.Tick(in_charge, self._has_joiner())):
            assert isinstance(action, OpenPull)
            self._open(action)

    def _has_joiner(self) -> bool:
        """Return whether a learner fetches updates, and smaller messages cannot make room."""
        can_shrink = self.sizes is not None and self.sizes.can_shrink
        return not can_shrink and bool(self.ctx.fetching())

    def _open(self, action: OpenPull) -> None:
        part = self.fragments[action.fragment]
        for learner in self.policy.learners():
            if late := self.ctx.poll(*self.shards.answer_key(learner, part)):
                self.policy.handle(merge_policy.LateAnswer(part.index, learner, late.step))
        pull = Pull(
            step=action.step,
            part=part.index,
            version=self.shards.version(part),
            delay_max=action.delay_max,
            speedup_percent=self.reports.speedup_percent(self.policy.reporting()),
        )
        if self.sizes is not None:
            pull = self.sizes.sized(pull, part, self.policy)
        for learner in action.learners:
            send(self.ctx, learner, pull)

    def _is_cut_off(self, p: int, senders: set[int]) -> bool:
        """Return whether this syncer hears only the learner on its own machine.

        If it merged on, all others would have to fetch those updates, and lose their own steps.
        """
        ctx = self.ctx
        if not self.policy.is_outnumbered(p, senders):
            return False
        return senders == set(ctx.local_peers()).intersection(ctx.connected())

    async def _close_if_complete(
        self, part: Fragment, step: int, arrived: set[tuple[int, str, int]]
    ) -> Pulled | None:
        ctx = self.ctx
        shards = self.shards
        p = part.index
        begun = _LazySet(lambda learner: shards.answer_key(learner, part) in ctx.arriving())

        def has_answered(learner: int) -> bool:
            key = shards.answer_key(learner, part)
            # A late answer to an earlier pull has the same key.
            return key in arrived and ctx.newest_step(key) >= step

        seen = merge_policy.AnswersSeen(
            p, begun, _LazySet(has_answered), _LazySet(shards.is_beside), ctx.stall_s
        )
        for close in self.policy.handle(seen):
            assert isinstance(close, ClosePull)
            level = logging.INFO if close.missing else logging.DEBUG
            _log.log(
                level, "merge of fragment %d, step %d, closed: %s", p, close.step, close.reason
            )
            form = self.sizes.format_of(part) if self.sizes else None
            taken = [await shards.answer(m, part, close.step, form) for m in close.learners]
            answers = [answer for answer in taken if answer is not None]
            steps = {answer.sender: answer.steps for answer in answers}
            if self._is_cut_off(p, set(steps)):
                self.policy.withdraw(p)
                return Pulled(part, close.step, close.learners, [])  # which repeats the version
            outdated = [own.sender for own in answers if own.version < shards.version(part)]
            read = merge_policy.AnswersRead(p, steps, begun, form is not None, outdated)
            (occasion,) = self.policy.handle(read)
            assert isinstance(occasion, Occasion)
            return Pulled(part, close.step, close.learners, answers, occasion, form)
        return None
