"""Computes how many extra calls a learning-rate scheduler needs to keep up with the run.

A site's loop takes fewer steps than the standalone program, and so calls its schedulers too rarely.
One rule corrects that: a call counts once for each standalone step that the loop's step stands for.
If a scheduler is called only at the ends of epochs, a call counts once for each epoch.

Here a step lasts until the next `optimizer.step()`, and calls after its `run.step` are *late*.
*Time* is the position in the schedule, in the steps that the schedule was made for.
"""

from dataclasses import dataclass, field

OVERFLOWS_MAX = 16  # initial steps that a `GradScaler` may skip


@dataclass
class Progress:
    """The span of the learning-rate schedule, in steps and epochs, that the latest step covers."""

    steps: int = 0  # loop steps done with this schedule, here or at a worker it was copied from
    from_time: int = 0  # times are in the steps that the schedule was made for
    time: int = 0
    from_epoch: int | None = None  # None without `Run.epochs`
    epoch: int | None = None
    is_between_epochs: bool = False  # the loop has begun an epoch since its newest step
    epoch_began: int = 0  # the value of `steps` when the current epoch began
    has_gaps: bool = False  # a step has called no scheduler, as after an overflow

    @property
    def epochs_passed(self) -> int:
        """The number of epochs that end with the loop's latest step."""
        return 0 if self.from_epoch is None else (self.epoch or 0) - self.from_epoch


@dataclass
class CallCount:
    """Compares the calls that one LR scheduler has had with those of the standalone program.

    The standalone program is the same loop training on all data by itself. A *late* call is one
    that the loop makes after `run.step`.
    """

    made: int = 0  # calls so far, by the loop and by the run
    is_by_steps: bool = False  # the loop has made a call in the middle of an epoch
    is_repeatable: bool = True  # the calls have no arguments, and do not step the optimizer
    is_late: bool = False  # the loop has made a late call
    in_step: int = 0  # the loop's calls in its newest step
    usual: int = 1  # its calls in the last step that had any, or at the last end of an epoch
    first_step: int = 0  # the first and the last step with calls
    last_step: int = 0
    period: int = 0  # the distance between the last two steps with calls
    restarted_at: int = 0  # the step of a restart before the first call
    due_by_epochs: int = 0
    due_by_steps: float = 0.0  # up to `since_time`, after which the loop has made `recent` calls
    since_time: float = 0.0
    since_step: int = 0
    recent: int = 0
    unit: float | None = None  # a time argument is `unit * (time + offset)`; 0: it is left alone
    offset: float = 0.0
    metrics_taken: int = 0  # values of the run's series, and the last of them; see `PooledMetrics`
    last_metrics: list[float | None] = field(default_factory=list)

    @property
    def is_steady(self) -> bool:
        """Return whether the loop has called the scheduler in every step since the run began."""
        counts_steps = self.is_by_steps and self.period <= 1 and self.unit in (None, self.usual)
        return counts_steps and self.first_step <= OVERFLOWS_MAX

    def add(self, calls: int, *, is_late: bool) -> None:
        """Count scheduler calls for the loop's latest step; `is_late`: made after `run.step`."""
        self.in_step += calls
        self.recent += calls
        self.is_late |= is_late and calls > 0

    def classify(self, now: Progress) -> None:
        """Mark the scheduler as per-step, not per-epoch, if it was called in mid-epoch.

        Call it once the epoch of the next step is known.
        """
        self.is_by_steps |= self.in_step > 0 and not (now.is_between_epochs or now.epochs_passed)

    def owed(self, now: Progress) -> int:
        """Return how many calls the scheduler needs to catch up with the run; negative if ahead."""
        by_epochs = self.due_by_epochs + self.in_step * now.epochs_passed
        due = round(self._due_by_steps(now)) if self.is_by_steps else by_epochs
        return due - self.made if self.is_repeatable else 0

    def expected(self, now: Progress) -> int:
        """Return how many scheduler calls the loop is still expected to make after `run.step`.

        The estimate is for the latest step, and assumes that the loop keeps its pattern.
        """
        is_next = self.is_late and now.steps == self.last_step + self.period
        is_expected = is_next if self.is_by_steps else now.epochs_passed
        return max(0, self.usual - self.in_step) if is_expected else 0

    def phase(self, now: Progress) -> tuple[int, int]:
        """Return the range of loop steps over which the loop has been calling this scheduler."""
        return (self.first_step or now.steps) - 1, now.steps if self.in_step else self.last_step

    def end_step(self, now: Progress, *, has_calls: bool) -> None:
        """Add the latest step's scheduler calls to the totals, and reset the per-step count.

        Args:
            has_calls: the loop has called this or any other scheduler in that step.
        """
        self.classify(now)
        self.due_by_epochs += self.in_step * now.epochs_passed
        if self.in_step if self.is_by_steps else now.epochs_passed:
            self.usual = self.in_step
        if (now.epochs_passed or has_calls) and not (self.first_step or self.in_step):
            self.since_time, self.since_step = now.time, now.steps  # its phase has yet to begin
        elif self.recent and not (self.in_step and now.time == now.from_time):
            self.due_by_steps, self.recent = self._due_by_steps(now), 0
            self.since_time, self.since_step = self._recent_end(now)
        if self.in_step:
            self.period, self.last_step = now.steps - self.last_step, now.steps
            self.first_step = self.first_step or now.steps
            # Only the second call shows that a restart has missed one at the end of a period.
            self.due_by_steps += self.first_step == 2 * self.period == 2 * self.restarted_at
            self.restarted_at *= self.first_step == now.steps
        self.in_step = 0

    def _recent_end(self, now: Progress) -> tuple[int, int]:
        return (now.time, now.steps) if self.in_step else (now.from_time, now.steps - 1)

    def _due_by_steps(self, now: Progress) -> float:
        if now.epochs_passed and 0 < self.last_step == now.epoch_began < now.steps - 1:
            return self.due_by_steps + self.recent  # by now the loop calls it once in an epoch
        # Average since the last call: a call in every tenth step may fall on a repeated step.
        time, steps = self._recent_end(now)
        multiple = (time - self.since_time) / max(1, steps - self.since_step)
        return self.due_by_steps + self.recent * multiple
