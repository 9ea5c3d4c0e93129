"""The syncer's `MergePolicy` does no I/O, so this module reads and sends its messages.

Pulls (requests for a fragment of the learners' parameters) overlap with training and with each
other. Answers stay unread in the mailbox until their merge, so that a checkpoint needs only plain
values.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from gossamer.comm.codec.partial.formats import PartialFormat
from gossamer.comm.mixing.fragments import Fragment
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
from gossamer.decoupled.reports import Reports
from gossamer.decoupled.shards import ByFragment
from gossamer.decoupled.updates.downlink import SentReply

_log = logging.getLogger(__name__)


@dataclass
class _LazySet:
    """A set that calls `has` for each membership test, so that only needed lookups happen.

    The recording for replays counts every query of the network.
    """

    has: Callable[[int], bool]

    def __contains__(self, member: Any) -> bool:
        return self.has(member)


class ClosedPull(NamedTuple):
    """A pull whose answers are no longer awaited.

    Args:
        learners: those that were asked.
        form: that of partial answers; None for dense ones.
    """

    part: Fragment
    step: int
    learners: tuple[int, ...]
    form: PartialFormat | None


@dataclass
class Pulls:
    """Opens a syncer's pulls of fragments, and closes them when their wait is over.

    It turns messages into events for `MergePolicy`, and carries out the policy's actions.
    """

    ctx: LetterContext
    policy: MergePolicy
    reports: Reports
    shards: ByFragment
    fragments: Sequence[Fragment]
    sizes: MessageSizes | None = None  # None: all merges are dense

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

    def read_reports(self) -> list[int]:
        """Pass the learners' news to the policy; return those whose cut links are back."""
        returned = []
        for event in self.reports.collect():
            for repeat in self.policy.handle(event):
                assert isinstance(repeat, merge_policy.RepeatVersions)
                returned.append(repeat.learner)
        return returned

    def open_due(self) -> None:
        """Pull the fragments that are due, or of which a learner wants a last merge."""
        ctx = self.ctx
        policy = self.policy
        shards = self.shards
        fragments = self.fragments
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

    def close_oldest(self) -> ClosedPull | None:
        """Return the oldest pull that is not worth waiting for any longer; None if none is."""
        waiting = self.policy.open_fragments()
        arrived = set(self.ctx.arrived()) if waiting else set()
        for p, step in waiting.items():
            part = self.fragments[p]
            for close in self.policy.handle(self._seen(part, step, arrived)):
                assert isinstance(close, ClosePull)
                level = logging.INFO if close.missing else logging.DEBUG
                _log.log(level, "merge of fragment %d, step %d, closed: %s", p, step, close.reason)
                form = self.sizes.format_of(part) if self.sizes else None
                return ClosedPull(part, step, close.learners, form)
        return None

    def end(self, pull: ClosedPull, answered: Mapping[int, tuple[int, int]]) -> Occasion | None:
        """End a closed pull, and return its merge's occasion; None if there must be no merge.

        Args:
            answered: the version and the steps in each learner's answer.
        """
        part = pull.part
        if self._is_cut_off(part.index, set(answered)):
            self.policy.withdraw(part.index)
            return None
        steps = {m: count for m, (_, count) in answered.items()}
        outdated = [m for m, (base, _) in answered.items() if base < self.shards.version(part)]
        is_partial = pull.form is not None
        read = merge_policy.AnswersRead(part.index, steps, self._begun(part), is_partial, outdated)
        (occasion,) = self.policy.handle(read)
        assert isinstance(occasion, Occasion)
        return occasion

    def _begun(self, part: Fragment) -> _LazySet:
        return _LazySet(lambda m: self.shards.answer_key(m, part) in self.ctx.arriving())

    def _seen(
        self, part: Fragment, step: int, arrived: set[tuple[int, str, int]]
    ) -> merge_policy.AnswersSeen:
        def has_answered(learner: int) -> bool:
            key = self.shards.answer_key(learner, part)
            # A late answer to an earlier pull has the same key.
            return key in arrived and self.ctx.newest_step(key) >= step

        local = _LazySet(self.shards.is_beside)
        return merge_policy.AnswersSeen(
            part.index, self._begun(part), _LazySet(has_answered), local, self.ctx.stall_s
        )
