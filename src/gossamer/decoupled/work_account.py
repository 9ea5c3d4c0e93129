"""A learner must count each training step once, however its messages are delayed or lost."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.mixing.merge import APART_STEPS
from gossamer.core.metrics import EFFECTIVE_STEPS
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.merge_watch import MergeWatch, Unmerged
from gossamer.decoupled.messages import Answer, Update
from gossamer.decoupled.routes import Routes
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.token_budget import RoundLength
from gossamer.decoupled.updates.fragment_record import Work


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
