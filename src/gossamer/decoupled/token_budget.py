"""Learners differ in speed, so a run that ends after a number of tokens needs a common count.

With `[train] tokens` a run ends when its learners have trained on so many tokens together, however
many learners there are and however many steps each does. Learners report to the syncers
what they have trained on since they came; each syncer adds that up, and answers with the sum.
Learners do not wait for the sum: one that receives it late trains a little longer. One that
receives none for long estimates it, so that its rounds end, and it can be saved and stopped.

A run with data weights and no `tokens` counts steps in the same way. If its fast learners ended
first, the others would train on alone, and the model would forget the fast sites' data.
"""

from collections.abc import Container
from typing import NamedTuple, Protocol

from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import TokensTotal, TokensTrained, read, send
from gossamer.decoupled.rule import MergeRule

_LEFT = "left"  # under which a count has the tokens of learners that are gone
# Before a learner estimates the sum: a step may take longer than the deadline.
_ROUNDS_WITHOUT_TOTAL = 2
_ANY_STEPS = 1 << 30

ROUND_UNITS = 1 << 30
"""Units that one round adds to a budget of steps, so a run can resume with another round length."""


def budget_of(ctx: LetterContext, *, in_step: bool) -> float | None:
    """Return the learners' shared budget of work, in tokens or `ROUND_UNITS`, that ends the run.

    Return None if each learner simply does its own rounds.
    """
    if ctx.tokens is not None or ctx.data_weights is None or in_step:
        return ctx.tokens
    return ctx.num_workers * ctx.num_rounds * ROUND_UNITS


class _Reported(NamedTuple):
    """A learner's token and step counts: now, and when the syncer's last total arrived."""

    tokens: int
    steps: int
    tokens_at_total: int = 0
    steps_at_total: int = 0
    total_at_ms: int = 0


class _Counting(Protocol):
    rounds_completed: int
    trained: int
    told: list[int]


class RoundLength:
    """Decides when a learner's round of training ends.

    That is set by all learners' shared count of tokens or steps, by the position in the dataset, or
    by a fixed number of local steps.

    Attributes:
        is_counted: the syncers' count of tokens or steps decides.
    """

    def __init__(self, ctx: LetterContext, state: _Counting, rule: MergeRule) -> None:
        self._replica = ctx.replica
        self._state = state
        self._inner_steps = rule.schedule.period
        self._round = 0
        self._steps = 0
        self._shared: SharedRounds | None = None
        budget = budget_of(ctx, in_step=rule.in_step)
        # A program's rounds are shared already, by its data order.
        is_shared_by_order = ctx.tokens is None and ctx.replica.rounds_passed is not None
        if budget is not None and not is_shared_by_order:
            if ctx.tokens is None and not state.trained and not state.told[0]:
                state.told[0] = state.rounds_completed * ROUND_UNITS  # weights set at a resume
            self._shared = SharedRounds(ctx, budget, state.trained, state.told, self._inner_steps)
        self.is_counted = self._shared is not None

    def begin_round(self, index: int) -> None:
        """Start counting the steps of round `index`, from zero."""
        self._round = index
        self._steps = 0

    def add(self, steps: int, tokens: int) -> None:
        """Count finished steps and their tokens towards the current round and the run's budget."""
        self._steps += steps
        if self._shared is not None:
            self._shared.add(steps, tokens)
            self._state.trained = self._shared.trained

    def steps_left(self) -> int:
        """Return an upper bound on the steps left in the current round; 0 if the round is over."""
        if self._round in (self._replica.cut_round, self._replica.paused_round):
            return 0
        if self._shared is not None:
            return 0 if self._shared.is_over(self._round) else _ANY_STEPS
        passed = self._replica.rounds_passed
        if passed is not None:
            return 0 if passed > self._round else _ANY_STEPS
        return max(0, self._inner_steps - self._steps)

    def check(self) -> None:
        """Mark the result as failed if the run ended on a token count that no syncer confirmed."""
        if self._shared is not None:
            self._shared.check()


class SharedRounds:
    """Reports a learner's tokens to the syncers, and ends its rounds by all learners' total.

    Args:
        tokens: the count of the whole run, from `budget_of`.
        trained: tokens of all learners together, as last received.
        told: the stored form of `_Reported`, as far as its fields are set. Kept up to date.
        inner_steps: H.
    """

    def __init__(
        self, ctx: LetterContext, tokens: float, trained: int, told: list[int], inner_steps: int
    ) -> None:
        self._ctx = ctx
        self._tokens = tokens
        self.trained = trained
        self._told = told
        self._inner_steps = inner_steps
        if len(told) < len(_Reported._fields):
            self._record_total()
        self._update_schedule()

    def add(self, num_steps: int, tokens: int) -> None:
        """Report steps on `tokens` tokens to the syncers, and read their newest total."""
        ctx = self._ctx
        if ctx.tokens is None:
            tokens = num_steps * -(-ROUND_UNITS // self._inner_steps)
        before = _Reported(*self._told)
        tokens = before.tokens + tokens
        steps = before.steps + num_steps
        self._told[:] = before._replace(tokens=tokens, steps=steps)
        for syncer in ctx.syncers:
            send(ctx, syncer, TokensTrained(step=steps, tokens=tokens))
            if total := read(ctx, TokensTotal, syncer):
                self.trained = max(self.trained, total.tokens)
                self._record_total()
        if self._estimate() > self.trained:
            ctx.warn_once(
                "untold",
                f"worker {ctx.worker} has waited for a syncer's count of the run's tokens for "
                f"more than {ctx.deadline:g} s: the syncer is away, or the link to it is broken. "
                f"Until it comes, the worker assumes that all others train as much as it does",
            )
        self._update_schedule()

    def _record_total(self) -> None:
        reported = _Reported(*self._told)
        self._told[:] = reported._replace(
            tokens_at_total=reported.tokens,
            steps_at_total=reported.steps,
            total_at_ms=round(self._ctx.now() * 1000),
        )

    def _estimate(self) -> int:
        """Return all learners' total tokens as last received, extrapolated if that is long ago."""
        ctx = self._ctx
        reported = _Reported(*self._told)
        is_long = (
            reported.steps - reported.steps_at_total >= _ROUNDS_WITHOUT_TOTAL * self._inner_steps
        )
        if is_long and ctx.now() - reported.total_at_ms / 1000 > ctx.deadline:
            return self.trained + (reported.tokens - reported.tokens_at_total) * ctx.num_workers
        return self.trained

    def _update_schedule(self) -> None:
        """Set the learning-rate schedule's progress to the used share of the run's token budget."""
        self._ctx.replica.share_of_run = min(1.0, self._estimate() / self._tokens)

    def is_over(self, round_index: int) -> bool:
        """Return whether all learners together have used up the token budget through this round."""
        return self._estimate() * self._ctx.num_rounds >= (round_index + 1) * self._tokens

    def check(self) -> None:
        """Mark the result as failed if the run ended on a token count that no syncer confirmed."""
        if self.trained < self._tokens <= self._estimate():
            done = f"{self.trained} of {self._tokens:g} tokens"
            if self._ctx.tokens is None:
                done = f"{self.trained / self._tokens:.0%} of the run"
            self._ctx.spoil(
                f"worker {self._ctx.worker} has ended without a merge or a count of tokens from a "
                f"syncer after {done}: the syncer is away, or "
                f"the link to it is broken. Resume the run with its syncers and more rounds"
            )


def tally_for(ctx: LetterContext, rule: MergeRule, trained: dict[str, int]) -> Tally | None:
    """Return a syncer's `Tally`; None if each learner simply does its own rounds."""
    budget = budget_of(ctx, in_step=rule.in_step)
    if budget is None:
        return None
    return Tally(ctx, budget, trained, tells_all=rule.due_steps is not None)


class Tally:
    """A syncer's running total of the tokens that all learners have trained on.

    Args:
        trained: tokens by learner, those of learners that are gone under a name of their own. Kept
            up to date, so that a syncer which saves it resumes with it.
        tells_all: each new total goes to all learners, as with `due_steps`. Otherwise only one that
            ends a round does, and the others answer reports: M messages a step, not M squared.
    """

    def __init__(
        self, ctx: LetterContext, budget: float, trained: dict[str, int], *, tells_all: bool = True
    ) -> None:
        self._ctx = ctx
        self._budget = budget
        self._tells_all = tells_all
        self._trained = trained
        self._told = sum(trained.values()) if ctx.continues else 0
        self._at_least = 0
        # Counts from a checkpoint, which may be old, until their learners report.
        self._stale = set() if ctx.continues else set(trained)

    def raise_to(self, total: int) -> None:
        """Set a lower bound on the token total, from a learner, after the syncer lost its state."""
        self._at_least = max(self._at_least, total)

    def update(self) -> None:
        """Read the learners' token counts, and send them the new total if it has grown."""
        ctx = self._ctx
        trained = self._trained
        connected = {str(learner): learner for learner in ctx.connected()}  # JSON has no numbers
        self._read_departed(connected.values())
        for name in [name for name in trained if name != _LEFT and name not in connected]:
            self._close(name)
        reporters = []
        for name, learner in connected.items():
            report = read(ctx, TokensTrained, learner)
            if report is None:
                continue
            if report.tokens < trained.get(name, 0):  # it has left, and is back already
                self._close(name)
            trained[name] = report.tokens
            self._stale.discard(name)
            reporters.append(learner)
        total = sum(trained.values())
        # When all that are here have reported theirs, the rest is of learners that are gone.
        if total < self._at_least and connected.keys() <= trained.keys() - self._stale:
            trained[_LEFT] = trained.get(_LEFT, 0) + self._at_least - total
            total = self._at_least
        if total > self._told:
            is_for_all = self._tells_all or self._rounds_in(total) > self._rounds_in(self._told)
            self._told = total
            receivers = connected.values() if is_for_all else reporters
            for learner in receivers:
                send(ctx, learner, TokensTotal(step=total, tokens=total))

    def _read_departed(self, connected: Container[int]) -> None:
        """Take the last reports of learners that have gone, which would count anew at a return."""
        for sender, kind, _ in self._ctx.arrived():
            if kind != TokensTrained.kind or sender in connected:
                continue
            report = read(self._ctx, TokensTrained, sender)
            name = str(sender)
            if report is not None and name in self._trained:
                self._trained[name] = max(self._trained[name], report.tokens)

    def _rounds_in(self, total: int) -> float:
        return total * self._ctx.num_rounds // self._budget

    def _close(self, name: str) -> None:
        self._trained[_LEFT] = self._trained.get(_LEFT, 0) + self._trained.pop(name)
