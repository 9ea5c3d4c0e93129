"""Keeps a program's learning-rate schedulers at the run's position, whatever the loop's pace.

A run repeats and skips steps, but a scheduler only counts its calls. The loop's calls take effect
at once. When it is known how far their step has advanced the run, they are repeated as
`call_counts` says, or undone by loading the state from before them.

A state is saved within `run.step`, so a restarted loop would miss the *late* calls, those after
`run.step`. They are made for it in advance.
"""

import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import asdict
from fractions import Fraction
from functools import partial
from typing import Any

from gossamer.errors import ConfigError
from gossamer.program.schedule.call_counts import OVERFLOWS_MAX, CallCount, Progress
from gossamer.program.schedule.metric_agreement import MetricAgreement, PooledMetrics
from gossamer.program.schedule.scheduler_kinds import (
    count_of,
    is_at_end,
    needs_metric,
    parts_of,
    schedulers_in,
)
from gossamer.program.schedule.watched_scheduler import WatchedScheduler
from gossamer.program.state.optimizer import UserSchedule
from gossamer.stored.programs import CALLS, stored_calls

_FAR_BACK = 0.99  # replay only on a jump back below this fraction; else wait for the run


class PacedSchedule:
    """Repeats or undoes a loop's LR scheduler calls, so the schedulers follow the run's position.

    A *time* is a position in the schedule, in the steps that the schedule was made for.

    Attributes:
        expects_late_calls: the loop is told to step its schedulers after `run.step`.
        has_clock: times are converted by a `ScheduleClock`, and so are unknown to the loop.
        time_units: for a scheduler that is passed a fractional epoch, maps that argument's increase
            in a step of this loop to its increase in a step of the standalone program.
    """

    expects_late_calls = False
    has_clock = False
    time_units: Mapping[float, float] = {}
    _is_in_step = False
    _calling: WatchedScheduler | None = None
    _undo: tuple[dict[str, Any], list[int]] | None = None  # an earlier state, and its call counts

    def __init__(self, schedule: UserSchedule) -> None:
        self._schedule = schedule
        self.now = Progress()
        self.schedulers = list(schedulers_in(schedule.schedulers))
        self._watched = [
            WatchedScheduler(scheduler, self._on_call) for scheduler in self.schedulers
        ]
        self._in_call_order = list(self._watched)
        self._first = schedule.state(), [count_of(scheduler) for scheduler in self.schedulers]

    def close(self) -> None:
        """Stop intercepting the schedulers' calls."""
        for watched in self._watched:
            watched.close()

    @property
    def is_calling(self) -> bool:
        """True during a call of one of the schedulers, which may step others in turn."""
        return self._calling is not None

    @property
    def num_with_metric(self) -> int:
        """The number of schedulers that follow a metric."""
        return sum(watched.needs_metric for watched in self._watched)

    def agree_on_metrics(self, make: Callable[[Any, int], MetricAgreement | PooledMetrics]) -> None:
        """Give schedulers that follow a metric its mean over the sites.

        `make` takes such a scheduler, and its number among them.
        """
        following = (watched for watched in self._watched if watched.needs_metric)
        for number, watched in enumerate(following):
            watched.agreement = make(watched.scheduler, number)

    def take_pooled_metrics(self) -> None:
        """Step the schedulers with the metrics that have arrived; all ranks must call this."""
        for watched in self._watched:
            if isinstance(watched.agreement, PooledMetrics):
                for arguments in watched.agreement.due_calls(watched.count):
                    self._undo = None
                    self._call(watched, partial(watched.step_as_given, arguments))

    def state(self) -> dict[str, Any]:
        """Return the schedulers' states and the counts of their calls, as JSON data."""
        counts = [asdict(watched.count) for watched in self._watched]
        return self._schedule.state() | {CALLS: {"progress": asdict(self.now), "counts": counts}}

    def load(self, given: Mapping[str, Any], steps: int, time: int | None = None) -> None:
        """Load scheduler states and call counts that were saved at the run's step `steps`.

        `time` is the position in the schedule from which to go on, after `catch_up`.
        """
        self._schedule.load(given)
        known = [(count_of(watched.scheduler), watched) for watched in self._watched]
        saved = stored_calls(given, steps, time, known, is_late=self.expects_late_calls)
        progress = dict(saved["progress"])
        if time is not None:
            progress["time"] = time
        self.now = Progress(**progress)
        self._undo = None
        for watched, fields in zip(self._watched, saved["counts"], strict=False):
            watched.load(CallCount(**fields), self.now)

    def replay(self, scale: Fraction = Fraction(1)) -> bool:
        """Reset the schedulers to their initial state, and step them to the run's position.

        Returns False, and does nothing, if one cannot be stepped by the run, or was created beyond
        that position. `scale` multiplies the number of calls of per-step schedulers.
        """
        state, firsts = self._first
        if not self._schedule.has_groups_of(state):
            return False
        calls = {}
        for watched, first in zip(self._watched, firsts, strict=True):
            count = watched.count
            made = count.made
            if first is not None:
                made = (count_of(watched.scheduler) or 0) - first
            due: Fraction | int = made + count.owed(self.now)
            if count.is_by_steps:
                due *= scale
            if due < 0 or not (count.is_repeatable or watched.time_argument(self.now)):
                return False
            calls[watched] = int(due) if count.is_repeatable else 0
        self._schedule.load(state)
        self._repeat(calls, in_phases=True)
        self._forget_owed()
        return True

    def change_clock(self, scale: Fraction, stretch: float = 1.0) -> None:
        """Convert a loaded scheduler state that counted other steps, as with another batch size.

        The schedulers are replayed if possible, and otherwise go on as they are. This loop has
        `scale` times the calls in a step, and `stretch` times the steps in an epoch.
        """
        counts = [watched.count for watched in self._watched if watched.count.is_by_steps]
        for count in counts:
            count.due_by_steps *= stretch
            count.since_time *= stretch
        self.replay(scale)
        for count in counts:
            count.due_by_steps *= scale
            count.recent = round(count.recent * scale)
        self._forget_owed()

    def catch_up(self, epoch: int | None) -> None:
        """Make the scheduler calls that were still due after `run.step` when a state was saved.

        `epoch` is that of the next step, if known.
        """
        if epoch is not None and self.now.epoch is not None:
            self.now.epoch = epoch
        for watched in self._watched:
            watched.count_missed(self.now)
        self._settle()

    def begin_epoch(self, epoch: int) -> None:
        """Move the schedulers to the start of `epoch`; `Run.epochs` may repeat or skip epochs."""
        self.now.is_between_epochs = True
        self.move_to(self.now.time, epoch)

    def before_step(self) -> None:
        """Bring the schedulers up to date just before the optimizer uses their learning rates."""
        if self._calling is not None:  # to repeat this call would repeat the optimizer's step
            self._calling.count.is_repeatable = False
            self._calling.takes_time = False
        if self._is_in_step:  # one step of the run may have several of the optimizer
            return
        self.count_calls()
        for watched in self._watched:
            watched.learn_time(self.now, self.time_units, has_clock=self.has_clock)
        self._settle()
        self._end_step()
        self._settle()
        self._is_in_step = True

    def after_step(self) -> None:
        """Advance the step count and the schedule's position by one, at a call of `run.step`."""
        if not self._is_in_step:  # the optimizer's step was left out, or is compiled
            self._end_step()
        self._is_in_step = False
        self.now.steps += 1
        self.now.time += 1
        self.count_calls(is_late=False)

    def move_to(self, time: int, epoch: int | None = None) -> None:
        """Move the schedulers to schedule step `time`, and to `epoch` unless that is None."""
        self.now.time = time
        if epoch is not None:
            self.now.epoch = epoch
        self._settle()

    def count_calls(self, *, is_late: bool = True) -> None:
        """Attribute the loop's new scheduler calls to its latest step.

        Calls before the first step are not counted, and so are never repeated.

        Args:
            is_late: the calls came after `run.step`.
        """
        for watched in self._watched:
            calls = watched.uncounted if self.now.steps else 0
            watched.uncounted = 0
            watched.count.add(calls, is_late=is_late)
            watched.count.made += calls

    @property
    def is_by_steps(self) -> bool:
        """Return whether the loop calls a scheduler within its epochs, other than with a metric."""
        paced = (watched for watched in self._watched if not watched.needs_metric)
        return any(watched.count.is_by_steps for watched in paced)

    @property
    def has_begun_phase(self) -> bool:
        """Return whether the loop began to call another scheduler in mid-epoch, one step ago."""
        step = self.now.steps - 1
        counts = [watched.count for watched in self._watched]
        called = (count for count in counts if count.in_step or count.is_late)
        is_new = any(count.first_step == step for count in called)
        # A lone scheduler's first call may be late only because a `GradScaler` has skipped steps.
        skipped_max = OVERFLOWS_MAX if len(counts) == 1 else 0
        return is_new and step > self.now.epoch_began + skipped_max + 1

    def by_steps(self) -> list[tuple[Any, int]]:
        """Return `(scheduler, calls per step)` for those that the loop calls in every step."""
        steady = [watched for watched in self._watched if watched.count.is_steady]
        return [(watched.scheduler, watched.count.usual) for watched in steady]

    def unmoved(self) -> list[str]:
        """Return the class names of the schedulers that the run cannot keep at its position.

        Schedulers that follow a metric, such as `ReduceLROnPlateau`, are left out.
        """
        epochs = () if self.now.epoch is None else (self.now.from_epoch, self.now.epoch)
        stepped = [watched for watched in self._watched if watched.count.is_by_steps]
        with_arguments = (
            watched
            for watched in stepped
            if not (watched.count.is_repeatable or watched.count.unit)
        )
        fixed = [watched.scheduler for watched in with_arguments if watched.argument not in epochs]
        knows_calls = bool(stepped) or self.now.epoch is not None
        unmoved = fixed if knows_calls else self.schedulers
        return [type(scheduler).__name__ for scheduler in unmoved if not needs_metric(scheduler)]

    def _on_call(
        self, watched: WatchedScheduler, call: Callable[[], Any], given: Sequence[Any]
    ) -> Any:
        """Handle an intercepted scheduler call: count it, and make it unless it was made already.

        `given` holds the call's arguments.
        """
        if self._calling is not None:  # by the run, a subclass or another scheduler
            return call()
        count = watched.count
        is_late = not self._is_in_step and count.is_by_steps and count.expected(self.now)
        self._in_call_order.sort(key=lambda each: each is watched)
        if watched.in_advance:
            watched.in_advance -= 1
        elif is_late and count.is_repeatable and not given:
            count.add(1, is_late=True)  # it is already known how far this step has moved
            self._settle()
        else:
            if given:
                watched.note_arguments(given[0])
                self._undo = None
            elif not any(other.uncounted for other in self._watched):
                made = [other.count.made for other in self._watched]
                self._undo = self._schedule.snapshot(), made
            self._call(watched, call)
            watched.uncounted += 1
            if is_late:
                self._settle()
        return watched.result

    def _is_ahead(self) -> bool:
        return any(watched.count.owed(self.now) < 0 for watched in self._watched)

    def _forget_owed(self) -> None:
        """Declare every scheduler up to date, without calling it."""
        for watched in self._watched:
            watched.count.made += watched.count.owed(self.now)

    def _end_step(self) -> None:
        now = self.now
        has_calls = any(watched.count.in_step for watched in self._watched)
        if now.steps > 0 and not has_calls:
            now.has_gaps = True
        for watched in self._watched:
            watched.count.end_step(now, has_calls=has_calls)
            watched.in_advance = 0
        if now.epochs_passed:
            now.epoch_began = now.steps
        now.from_time = now.time
        now.from_epoch = now.epoch
        now.is_between_epochs = False

    def _settle(self) -> None:
        """Repeat or undo calls, until each scheduler is where the standalone program's would be.

        A scheduler that takes its step or epoch as an argument is called with the right value.
        """
        self.count_calls()
        now = self.now
        for watched in self._watched:
            watched.count.classify(now)
        if self._undo and self._is_ahead() and self._schedule.has_groups_of(self._undo[0]):
            state, made = self._undo
            self._undo = None
            self._schedule.load(state)
            for watched, number in zip(self._watched, made, strict=True):
                watched.count.made = number
        if now.time < _FAR_BACK * now.from_time and self._is_ahead():
            self.replay()
        calls = {watched: max(0, watched.count.owed(now)) for watched in self._in_call_order}
        self._repeat(calls)
        for watched, number in calls.items():
            watched.count.made += number
            time = watched.time_argument(now)
            if time is not None:
                self._call(watched, partial(watched.step, time))

    def _repeat(self, calls: Mapping[WatchedScheduler, int], *, in_phases: bool = False) -> None:
        """Step each scheduler the given number of times, with the calls evenly interleaved.

        With `in_phases`, each one's calls span only the steps in which the loop called it.
        """
        ordered_calls = []
        for watched, number in calls.items():
            first, last = watched.count.phase(self.now) if in_phases else (0, 1)
            ordered_calls += [
                (first + (last - first) * (n + 1) / number, watched) for n in range(number)
            ]
        try:
            for _, watched in sorted(ordered_calls, key=lambda turn: turn[0]):
                # PyTorch warns of a first call before the optimizer's. Later calls get no filter,
                # as each change of the filters makes Python repeat the program's own warnings.
                counts = [getattr(p, "_step_count", 0) for _, p in parts_of(watched.scheduler)]
                quiet = warnings.catch_warnings(action="ignore", category=UserWarning)
                with quiet if 1 in counts else nullcontext():
                    self._call(watched, watched.step)
        except ValueError as error:
            raise ConfigError(
                f"scheduler: it cannot reach the run's step {self.now.time}; make it for all "
                f"steps of the run ({error})"
            ) from None

    def _call(self, watched: WatchedScheduler, call: Callable[[], Any]) -> Any:
        outer = self._calling
        self._calling = watched
        try:
            if self.has_clock and is_at_end(watched.scheduler):  # rounding may overshoot the end
                watched.count.made -= 1  # the caller counts this skipped call
            else:
                watched.result = call()
        finally:
            self._calling = outer
        return watched.result
