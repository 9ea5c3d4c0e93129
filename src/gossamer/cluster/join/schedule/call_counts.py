"""A site's loop has other steps than the program alone, and so calls its schedulers too rarely.

One rule corrects that: a call counts once for each step of the program alone that the loop's step
stands for. If a scheduler is called only where epochs end, a call counts once for each epoch.
Here a step lasts until the next `optimizer.step()`, and calls after its `run.step` are *late*.
"""

from __future__ import annotations

from dataclasses import dataclass

OVERFLOWS_MAX = 16  # first steps that a `GradScaler` may leave out


@dataclass
class Progress:
    """The part of the schedule that the loop's newest step covers."""

    steps: int = 0  # that loops have done with this schedule, here or at a donor
    from_time: int = 0  # times are in the steps that the schedule was made for
    time: int = 0
    from_epoch: int | None = None  # None without `Run.epochs`
    epoch: int | None = None
    is_between_epochs: bool = False  # the loop has begun an epoch since its newest step
    epoch_began: int = 0  # after so many steps
    has_gaps: bool = False  # a step has called no scheduler, as after an overflow

    @property
    def epochs_passed(self) -> int:
        """The epochs that end with the newest step."""
        return 0 if self.from_epoch is None else (self.epoch or 0) - self.from_epoch


@dataclass
class CallCount:
    """The loop's calls of one scheduler, and the calls that the program alone has made by then."""

    made: int = 0  # by the loop and by the run
    is_by_steps: bool = False  # the loop has made a call in the middle of an epoch
    is_repeatable: bool = True  # the calls have no arguments, and do not step the optimizer
    is_late: bool = False  # the loop has made a late call
    in_step: int = 0  # the loop's calls in its newest step
    usual: int = 1  # and in the last step with calls, or else at the last end of an epoch
    first_step: int = 0  # with calls
    last_step: int = 0
    period: int = 0  # steps between the last two with calls
    restarted_at: int = 0  # the step of a restart before the first call
    due_by_epochs: int = 0
    due_by_steps: float = 0.0  # up to `since_time`, after which the loop has made `recent` calls
    since_time: float = 0.0
    since_step: int = 0
    recent: int = 0
    unit: float | None = None  # a time argument is `unit * (time + offset)`; 0: it is left alone
    offset: float = 0.0

    @property
    def is_steady(self) -> bool:
        """Return whether the scheduler counts each step, from the start of the run on."""
        counts_steps = self.is_by_steps and self.period <= 1 and self.unit in (None, self.usual)
        return counts_steps and self.first_step <= OVERFLOWS_MAX

    def add(self, calls: int, *, is_late: bool) -> None:
        """Count calls of the loop's newest step."""
        self.in_step += calls
        self.recent += calls
        self.is_late |= is_late and calls > 0

    def classify(self, now: Progress) -> None:
        """Note a call in the middle of an epoch, once the epoch of the next step is known."""
        self.is_by_steps |= self.in_step > 0 and not (now.is_between_epochs or now.epochs_passed)

    def owed(self, now: Progress) -> int:
        """Return the calls that the scheduler lacks; a negative number if it is ahead."""
        by_epochs = self.due_by_epochs + self.in_step * now.epochs_passed
        due = round(self._due_by_steps(now)) if self.is_by_steps else by_epochs
        return due - self.made if self.is_repeatable else 0

    def expected(self, now: Progress) -> int:
        """Return the late calls that the newest step still has, if the loop goes on as before."""
        is_next = self.is_late and now.steps == self.last_step + self.period
        is_expected = is_next if self.is_by_steps else now.epochs_passed
        return max(0, self.usual - self.in_step) if is_expected else 0

    def phase(self, now: Progress) -> tuple[int, int]:
        """Return the loop's steps between which it has called the scheduler."""
        return (self.first_step or now.steps) - 1, now.steps if self.in_step else self.last_step

    def end_step(self, now: Progress, *, has_calls: bool) -> None:
        """Close the count of the newest step; `has_calls`: of this or another scheduler."""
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
        # The mean since the last call, as every tenth step may be just one that the run repeats.
        time, steps = self._recent_end(now)
        multiple = (time - self.since_time) / max(1, steps - self.since_step)
        return self.due_by_steps + self.recent * multiple
