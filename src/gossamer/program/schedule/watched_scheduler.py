"""Intercepts the calls of learning-rate schedulers, which have no hooks of their own.

The run has to see a loop's calls in order to repeat or undo them. So the stepping method of each
scheduler's class is wrapped.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial, wraps
from numbers import Real
from typing import Any
from weakref import WeakValueDictionary

import torch

from gossamer.program.schedule.call_counts import CallCount, Progress
from gossamer.program.schedule.metric_agreement import Arguments, MetricAgreement, PooledMetrics
from gossamer.program.schedule.scheduler_kinds import accepts, needs_metric, stepping_method

_watched: WeakValueDictionary[tuple[int, str], WatchedScheduler] = WeakValueDictionary()


class WatchedScheduler:
    """Intercepts one LR scheduler's `step` calls, and keeps the counts needed to repeat them.

    Each call goes to `on_call(this object, the original call, its arguments)`. A *time* is a step
    or epoch number that the loop passes to the scheduler.
    """

    uncounted = 0  # calls that are not yet attributed to a step
    in_advance = 0  # the loop's next calls to skip, as the run has made them after a restart
    argument: float | None = None  # the time in the loop's newest call
    result: Any = None  # of the newest call
    agreement: MetricAgreement | PooledMetrics | None = None  # on its metric, with the other sites
    _earlier: tuple[float, int] | None = None  # an `argument`, and its step

    def __init__(self, scheduler: Any, on_call: Callable[..., Any]) -> None:
        self.scheduler = scheduler
        self.on_call = on_call
        self._name = stepping_method(scheduler)
        method = getattr(scheduler, self._name, None)
        self.needs_metric = needs_metric(scheduler)
        self.takes_time = accepts(method, 0) and not self.needs_metric
        self.is_told_steps = self._name == "step_update"
        self.count = CallCount(is_repeatable=accepts(method) and not self.needs_metric)
        _watched[id(scheduler), self._name] = self
        _hook_class(type(scheduler), self._name)

    def close(self) -> None:
        """Stop intercepting the scheduler's calls."""
        _watched.pop((id(self.scheduler), self._name), None)

    def load(self, count: CallCount, now: Progress) -> None:
        """Adopt the scheduler's call counts from a checkpoint or another worker."""
        # A running loop that is sent back to the first step still makes its late calls.
        has_late_calls_left = self.count.is_late and not now.steps
        self.in_advance = self.count.usual if has_late_calls_left else 0
        if self.count.unit is not None:
            count.unit = self.count.unit
            count.offset = self.count.offset
        if not count.first_step and now.epoch is None:
            count.restarted_at = now.steps
        self.count = count
        self.uncounted = 0
        self.argument = None
        self._earlier = None
        self.count_missed(now)

    def count_missed(self, now: Progress) -> None:
        """Count the calls still due after `run.step` in a loaded state, as if they were made."""
        calls = self.count.expected(now)
        self.count.add(calls, is_late=True)
        if self.count.is_repeatable or self.time_argument(now) is not None:
            self.in_advance += calls

    def step(self, *time: float) -> Any:
        """Call the scheduler's stepping method, with a step or epoch number if one is given."""
        return getattr(self.scheduler, self._name)(*time)

    def step_as_given(self, arguments: Arguments) -> Any:
        """Call the scheduler's stepping method with a metric that the sites have agreed on."""
        agreement, self.agreement = self.agreement, None
        args, named = arguments
        try:
            return getattr(self.scheduler, self._name)(*args, **named)
        finally:
            self.agreement = agreement

    def note_arguments(self, first: Any) -> None:
        """Record the first argument of a scheduler call: a step or epoch number, or a metric.

        A call with arguments cannot simply be repeated.
        """
        self.count.is_repeatable = False
        self.takes_time &= isinstance(first, Real)
        self.argument = float(first) if self.takes_time else None

    def time_argument(self, now: Progress) -> float | None:
        """Return the step or epoch number that the standalone program would pass the scheduler.

        Returns None if the loop's own argument needs no correction, or cannot be corrected.
        """
        count = self.count
        if count.is_repeatable or not (self.takes_time and count.in_step):
            return None
        if count.is_by_steps or self.is_told_steps:
            unit = self.is_told_steps if count.unit is None else count.unit
            if not unit:
                return None
            time = max(0, round(unit * (now.time + count.offset), 9))
            return time if time % 1 else int(time)
        is_off = (self.argument is None or now.epochs_passed != 1) and count.offset in (-1, 0, 1)
        return max(0, (now.epoch or 0) + int(count.offset)) if is_off else None

    def learn_time(self, now: Progress, units: Mapping[float, float], *, has_clock: bool) -> None:
        """Infer the unit and offset of the number that the loop passes to the scheduler.

        Its first two values show whether it counts steps, batches or fractions of an epoch.

        Args:
            units: maps further possible increases of the argument in one loop step to the increase
                in one step of the standalone program.
        """
        count = self.count
        rise = 1.0
        if self.argument is None or count.unit is not None or not count.in_step:
            return
        if now.is_between_epochs:
            if now.epochs_passed == 1 and not (count.is_by_steps or self.is_told_steps):
                count.offset = self.argument - (now.epoch or 0)
            return
        if self._earlier and now.steps > self._earlier[1]:
            rise = (self.argument - self._earlier[0]) / (now.steps - self._earlier[1])
            known = {**units, 1: 1, count.in_step: count.in_step}
            count.unit = next(
                (known[candidate] for candidate in known if math.isclose(candidate, rise)), 0
            )
        self._earlier = (self.argument, now.steps)
        counted = round(self.argument / (rise or 1), 6)
        count.offset = counted - now.steps
        if abs(count.offset) > 1:  # the loop's count has begun with a phase, or before this site
            count.offset = 0 if has_clock and counted > 2 else counted - now.from_time - 1


def _hook_class(kind: type, name: str) -> None:
    """Wrap a scheduler class's method, so that calls on watched instances go to `on_call`.

    The class is patched because an instance's attributes would end up in its `state_dict`.
    """
    method = getattr(kind, name, None)
    if method is None or hasattr(method, "is_watched"):
        return

    @wraps(method)
    def _hooked(scheduler: Any, *args: Any, **named: Any) -> Any:
        watched = _watched.get((id(scheduler), name))
        if watched is None:
            return method(scheduler, *args, **named)
        is_outermost = getattr(type(scheduler), name) is hooked  # not a call of `super().step`
        given = [value for value in (*args, *named.values()) if value is not None]
        if watched.agreement is not None and is_outermost:
            agreed = watched.agreement.agreed((args, named))
            if agreed is None:  # the call is only counted
                return watched.on_call(watched, lambda: None, given)
            args, named = agreed
        return watched.on_call(watched, partial(method, scheduler, *args, **named), given)

    vars(_hooked)["is_watched"] = True
    never_compiled: Callable[..., Any] = torch.compiler.disable
    hooked = never_compiled(_hooked)
    setattr(kind, name, hooked)
