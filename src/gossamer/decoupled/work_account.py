"""A learner must count each training step once, however its messages are delayed or lost.

It also keeps training when its merges stop, so the user would not notice the failure. `Unmerged`
warns during the run, and `MergeWatch` checks the result at its end.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.mixing.merge import APART_STEPS
from gossamer.core.metrics import EFFECTIVE_STEPS
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Answer, Update
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.shards import Routes
from gossamer.decoupled.token_budget import RoundLength
from gossamer.decoupled.updates.fragment_record import Work

_ROUNDS_UNMERGED = 3  # a learner that is slower than others misses some merges
_ROUNDS_WITHOUT_SYNCER = 2  # one passes between two merges in any case


class _Merge(NamedTuple):
    """A learner's step count and time at a merge's arrival, and the time since the previous."""

    steps: int
    time_s: float
    took_s: float


class Unmerged:
    """Warns the user if a learner's training is not being merged, at all or for one fragment.

    Args:
        is_frequent: the interval follows the links, which given `inner_steps` would switch off.
    """

    def __init__(
        self, ctx: LetterContext, *, has_due_steps: bool = True, is_frequent: bool = False
    ) -> None:
        self._ctx = ctx
        self.link_advice = "On slow links take more inner steps"
        if is_frequent:
            self.link_advice = "Measure the link with `gossamer probe`"
        self._remedy = "Leave out method.due_steps" if has_due_steps else self.link_advice
        self._or_codec = ", or set a codec" if ctx.encoding.is_exact else ""
        self._rounds = 0
        self._since_s = ctx.now()
        self._was_merged = False
        self._missed: dict[int, tuple[int, float]] = {}  # by fragment: merges in a row, since when

    def merged(self, part: int = 0) -> None:
        """Record that an update of fragment `part` has included this learner's work."""
        self._rounds = 0
        self._was_merged = True
        self._missed.pop(part, None)

    def missed(self, part: int) -> None:
        """Record that a fragment's update lacked this learner's work.

        Warn if that keeps happening while other fragments are merged.
        """
        ctx = self._ctx
        count, since_s = self._missed.get(part, (0, ctx.now()))
        self._missed[part] = (count + 1, since_s)
        is_in_others = self._was_merged and self._rounds <= 1
        if is_in_others and count >= _ROUNDS_UNMERGED and ctx.now() - since_s > ctx.deadline:
            ctx.warn_once(
                "unmerged fragment",
                f"worker {ctx.worker} was too late for the last {count + 1} merges of fragment "
                f"{part}, so its work on it is lost. {self._remedy}{self._or_codec}",
            )

    def end_round(self, round_index: int) -> None:
        """Count a finished round, and warn if this learner's work has long gone unmerged.

        The warning needs several rounds without a merge, and either a passed deadline or a run that
        ends without any merge.
        """
        ctx = self._ctx
        now_s = self._ctx.now()
        if not self._rounds and self._was_merged:
            self._since_s = now_s
        self._rounds += 1
        passed_s = now_s - self._since_s
        never = round_index + 1 == ctx.num_rounds and not self._was_merged
        if self._rounds > _ROUNDS_UNMERGED and (passed_s > ctx.deadline or never):
            ctx.warn_once(
                "unmerged",
                f"no update of worker {ctx.worker} was merged for {passed_s:.3g} s: a syncer is "
                f"away, or the link to it is broken or too slow. "
                f"{self.link_advice}{self._or_codec}",
            )


class MergeWatch:
    """Tracks a learner's merges, to detect at the run's end that a syncer had stopped merging.

    Args:
        steps_per_round: a round's length in the unit of `step`; H, or 1 where whole rounds are
            counted.
    """

    def __init__(self, ctx: LetterContext, steps_per_round: int) -> None:
        self._ctx = ctx
        self._steps_per_round = steps_per_round
        self._steps = 0
        self._first = _Merge(0, ctx.now(), 0.0)
        self._last: dict[tuple[int, ...], _Merge] = {}

    def step(self, count: int = 1) -> None:
        """Add `count` to the number of training steps that the learner has done."""
        self._steps += count

    def merged(self, syncers: tuple[int, ...]) -> None:
        """Record the arrival of a merge result from any of these interchangeable syncers."""
        now_s = self._ctx.now()
        before = self._last.get(syncers, self._first)
        if self._steps > before.steps:  # several that are taken at once say nothing of the pace
            self._last[syncers] = _Merge(self._steps, now_s, now_s - before.time_s)

    def hand_over(self, former: tuple[int, ...], syncers: tuple[int, ...]) -> None:
        """Let syncers that take a fragment over count from its former owners' last merge."""
        self._last[syncers] = max(self._last.get(each, self._first) for each in (former, syncers))

    @property
    def longest_s(self) -> float:
        """The seconds between a syncer's last two merges, for the slowest syncer."""
        return max((merge.took_s for merge in self._last.values()), default=0.0)

    def check(self, syncers: tuple[int, ...], *, has_merge: bool, harmless_steps: int = 0) -> None:
        """After the last round: mark the result as failed if merges of these syncers have ceased.

        Args:
            has_merge: the learner's weights include a merge, perhaps from before a restart. A
                learner that has trained without any fails if the syncers are disconnected or the
                deadline has passed; otherwise the run was just too short, which is no failure.
            harmless_steps: if the syncers are disconnected, up to so many steps since the last
                merge give only a warning, as the final model averages the workers' unmerged steps.
        """
        ctx = self._ctx
        last = self._last.get(syncers, self._first)
        rounds = (self._steps - last.steps) // self._steps_per_round
        passed_s = ctx.now() - last.time_s
        is_unmerged = self._steps > 0 and not has_merge
        if rounds < _ROUNDS_WITHOUT_SYNCER and not is_unmerged:
            return
        if not set(syncers) & set(ctx.present_syncers()):
            cause = "it is away"
            if has_merge and self._steps - last.steps <= harmless_steps:
                ctx.warn_once(
                    "ended without syncer",
                    f"syncer {syncers[0] - ctx.num_workers} was away for the last {rounds} "
                    f"rounds: the final model has the average of the workers' unmerged steps",
                )
                return
        # On a slow link all merges may take longer than the deadline.
        elif rounds > _ROUNDS_UNMERGED and passed_s > max(ctx.deadline, 3 * last.took_s):
            cause = "the link to it is broken or too slow"
        elif is_unmerged and passed_s > ctx.deadline:
            cause = "the link to it is broken, or too slow for so short a run"
        else:
            if is_unmerged and rounds:  # no failure: whether so short a run has a merge is a race
                ctx.warn_once(
                    "unmerged",
                    f"worker {ctx.worker} has ended after {passed_s:.3g} s, before its first "
                    f"merge, so the result is the plain average of the workers' models",
                )
            return
        ctx.spoil(
            f"worker {ctx.worker} has trained its last {rounds} rounds ({passed_s:.3g} s) without "
            f"a merge from syncer {syncers[0] - ctx.num_workers}: {cause}. To merge again, resume "
            f"the run with its syncers and more rounds"
        )


class WorkAccount:
    """Accounts for a learner's training: as unmerged, sent, merged or discarded.

    Attributes:
        records: each fragment's merge in progress; the state gets them at a round's end.
        length: says when a round is over.
        unmerged, merges: warn of work that is not merged, during the run and at its end.
    """

    def __init__(
        self,
        ctx: LetterContext,
        state: LearnerState,
        rule: MergeRule,
        fragments: Sequence[Fragment],
        routes: Routes,
    ) -> None:
        self._ctx = ctx
        self._state = state
        self._rule = rule
        self._fragments = fragments
        self._routes = routes
        state.begin(ctx.worker, continues=ctx.continues, in_step=rule.in_step)
        self.unmerged = Unmerged(
            ctx, has_due_steps=rule.due_steps is not None, is_frequent=rule.is_frequent
        )
        self.merges = MergeWatch(ctx, rule.schedule.period)
        self.records = list(state.records())
        self.length = RoundLength(ctx, state, rule)

    @contextmanager
    def whole_run(self) -> Iterator[None]:
        """Return a context for all rounds, at whose end the unmerged tokens are recorded."""
        outcome = "lost"
        try:
            yield
            self.length.check()
            self._check_merges()
            outcome = "pending"  # they reach the final model from this replica
        finally:
            self._ctx.record(f"{outcome}_tokens", float(self._state.tokens.sum()))

    @contextmanager
    def round(self, index: int) -> Iterator[None]:
        """Return a context for one round; if that fails, the unsent work is recorded as lost."""
        is_complete = False  # between rounds the learner is saved, so its work is not lost
        try:
            self.length.begin_round(index)
            yield
            self._state.store(self.records)
            self.unmerged.end_round(index)
            is_complete = True
        finally:
            if not is_complete:
                self._discard_unsent()

    def new_answer(self, p: int, step: int) -> Answer:
        """Return the reply, still without payload, to the pull of fragment `p` at global `step`.

        The fragment's record is updated to say that its weights are read at the current local step.
        """
        state = self._state
        record = self.records[p]
        record.answered_at = state.step
        # The steps of a syncer that is back from an old checkpoint begin there.
        if record.first_pull_step < 0 or step < record.first_pull_step:
            record.first_pull_step = step
        steps, tokens, _ = state.unmerged_work(p)
        return Answer(step=step, part=p, version=int(state.versions[p]), steps=steps, tokens=tokens)

    def merged_tokens(self, update: Update) -> int:
        """Return how many of this learner's tokens `update` includes for the first time."""
        # What was merged before the first pull came from an earlier process of this learner.
        is_mine = 0 <= self.records[update.part].first_pull_step <= update.merged_in
        is_new = update.merged_in > int(self._state.versions[update.part])
        return update.merged_tokens if is_mine and is_new else 0

    def settle(self, part: Fragment, merged: int, replaced: Work, interval: int = 0) -> None:
        """Subtract the work that an update has `replaced` from a fragment's unmerged counters.

        The update includes `merged` of those tokens; the rest is recorded as discarded. With
        partial merges the steps of their `interval` differ from those of that work.
        """
        ctx = self._ctx
        state = self._state
        p = part.index
        steps, tokens, until_s = replaced
        # Below zero where an update came between answer and merge: those counted as discarded.
        ctx.record("discarded_tokens", float(tokens - merged))
        overwritten = (1 - self._rule.blend) * (1 - min(1, merged / max(1, tokens)))
        self._discard(part, overwritten * (until_s - state.settled_s[p]))
        ctx.encoding.settle(str(p), is_merged=merged > 0)
        if merged and steps and state.versions[p]:  # first merges come early, one after the other
            ctx.record(EFFECTIVE_STEPS, float(interval or steps))
        if merged:
            self.unmerged.merged(p)
        else:
            self.unmerged.missed(p)
        self.merges.merged(self._routes.syncers_of(p))
        state.steps[p] -= steps
        state.tokens[p] -= tokens
        state.settled_s[p] = until_s

    def _check_merges(self) -> None:
        """After the last round, mark the result as failed if merges stopped or never began."""
        has_merge = bool((self._state.versions > 0).any())
        third = self._ctx.num_rounds * self._rule.schedule.period // 3
        harmless = min(APART_STEPS, third) if self._rule.due_steps is None else 0
        for syncers in dict.fromkeys(map(self._routes.syncers_of, range(len(self._fragments)))):
            self.merges.check(syncers, has_merge=has_merge, harmless_steps=harmless)

    def _discard_unsent(self) -> None:
        state = self._state
        for part, settled_s in zip(self._fragments, state.settled_s, strict=True):
            sent = self.records[part.index].sent
            safe_until_s = sent.until_s if sent else settled_s
            self._discard(part, state.train_s - safe_until_s)

    def _discard(self, part: Fragment, seconds: float) -> None:
        self._ctx.record("discarded_s", seconds * part.numel / self._state.anchor.numel())
