"""The norms and losses with which the guard compares an update: a worker's own, and its peers'.

A worker's checkpoints keep its own history. Its peers add their update norms to their reports to
the coordinator.

The history also tells new data at one site from a fault, as the loss on new data falls. Neither
shows in one round, and a dropped update teaches nothing. So a worker whose loss has risen gets a
*trial*, in which its large updates are kept and its high loss is no divergence.
"""

import math
from statistics import fmean, median_high, stdev
from typing import Literal, NamedTuple, Protocol

from pydantic import BaseModel

from gossamer.runtime.membership.protocol import UpdateNorms

RISEN = 2.0  # a factor between losses that is more than noise
_SPANS_MIN, _SPANS_MAX = 8, 32  # a span is a round, or several short ones; see `LossWatch`
_FALLEN = 0.98  # at most, from the first half of a trial to the second
RECENT_ROUNDS = 8


class Trial(BaseModel):
    """The trial of a worker's change.

    Args:
        norm: that of the update with which the change began.
        first_loss: the loss of that round, of which the change may have filled only a part.
        losses: the mean loss of each span since.
        has_failed: no other trial begins until a round is without an alarm.
    """

    norm: float
    first_loss: float
    losses: list[float] = []
    has_failed: bool = False

    @property
    def level(self) -> float:
        """Return the loss that the change has led to."""
        return max([self.first_loss, *self.losses[:1]])

    def verdict(self) -> Literal["data", "fault"] | None:
        """Return the cause of the change; None if the losses do not show it yet."""
        losses, half = self.losses, len(self.losses) // 2
        if losses[-1] > RISEN * self.level:
            return "fault"
        if RISEN * losses[-1] < self.level:
            return "data"
        if len(losses) < _SPANS_MIN:
            return None
        fall = _FALLEN * fmean(losses[:half]) - fmean(losses[half:])
        standard_error = math.hypot(stdev(losses[:half]), stdev(losses[half:])) / math.sqrt(half)
        if abs(fall) < 3 * standard_error and len(losses) < _SPANS_MAX:
            return None
        return "data" if fall > 0 else "fault"


class UpdateHistory(BaseModel):
    """The update guard's state at a boundary; `Replica.update_history` has it as JSON.

    Args:
        recent: the largest accepted norm of each of the last rounds.
        rates: the mean learning rates of those rounds, as far back as they are known.
        peak: the largest of the first round and of those before `recent`.
        learning_rate: the learning rate at the end of the last round.
        is_fresh: the inner optimizer may have been reset since the last accepted round.
        rejected: the last rounds in which an update was dropped.
        first_loss: the training loss at the run's start; None: not known yet.
        last_loss: the newest mean loss that was compared with it; 0: none.
        loss_sum, loss_rounds: total loss and count of the rounds whose loss has not been compared
            yet.
        divergence: how the worker's training has diverged; None if it has not, or has recovered.
        trial: of a change that may be new data, or a fault.
    """

    recent: list[float] = []
    rates: list[float] = []
    peak: float = 0.0
    learning_rate: float = 0.0
    is_fresh: bool = False
    rejected: list[int] = []
    first_loss: float | None = None
    last_loss: float = 0.0
    loss_sum: float = 0.0
    loss_rounds: int = 0
    divergence: str | None = None
    trial: Trial | None = None

    @property
    def open_trial(self) -> Trial | None:
        """Return the trial that is under way."""
        return None if self.trial is None or self.trial.has_failed else self.trial

    def usual_at(self, rate: float) -> float:
        """Return `usual` as if no recent round had had a lower learning rate."""
        rates = [self.learning_rate] * (len(self.recent) - len(self.rates)) + self.rates
        rounds = zip(self.recent, rates, strict=True)
        return median_high([n * rate / then if rate > then > 0 else n for n, then in rounds] or [0])

    @property
    def usual(self) -> float:
        """Return the median of the recent norms, which growing ones leave behind; 0: unknown."""
        return median_high(self.recent or [0.0])

    @property
    def largest(self) -> float:
        """Return the largest norm that was ever accepted."""
        return max([self.peak, *self.recent])

    def add(self, norm: float, rate: float, *, is_new_level: bool) -> None:
        """Add a round's norm; after a jump that `is_new_level` the earlier ones are forgotten."""
        norms = [*self.recent, norm]
        kept = 1 if is_new_level else RECENT_ROUNDS
        self.peak = max([self.peak or norm, *norms[:-kept]])
        self.recent = norms[-kept:]
        self.rates = [*self.rates, rate][-kept:]


class PeerNorms(NamedTuple):
    """Another worker's newest norms, whether it takes part, and whether it is training."""

    norms: UpdateNorms
    is_running: bool
    trains: bool


class NormBoard(Protocol):
    """A runtime's exchange of update norms. It is in no ledger, trace or tape.

    Attributes:
        is_timed: the run's times are a result, so only strong suspicion is worth a wait.
    """

    is_timed: bool

    def publish(self, norms: UpdateNorms, *, is_urgent: bool) -> None:
        """Show this worker's norms to the others; at once if that `is_urgent`."""

    async def read(self) -> list[PeerNorms] | None:
        """Return those of the workers that run or have finished; None without a coordinator."""

    async def changed(self) -> None:
        """Wait until it is worth reading again, for a small part of the deadline at most."""
