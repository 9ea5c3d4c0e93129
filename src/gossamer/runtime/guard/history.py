"""A worker's history of update norms and losses, which its checkpoints keep."""

from statistics import median_high

from pydantic import BaseModel

from gossamer.runtime.guard.trial import Trial

RECENT_ROUNDS = 8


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
