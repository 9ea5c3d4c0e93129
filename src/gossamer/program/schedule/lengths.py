"""Matches the length of a learning-rate schedule to a run, and warns if it does not fit.

A schedule sized for the standalone program would be cut short by a run's fewer steps, and one sized
for the run would end early if it were sped up. Its stated length tells which of them it is.

Sites that divide the data finish an epoch in fewer steps than the standalone program. So for the
first kind a `ScheduleClock` converts the run's step to the step at which that program would have
seen as many examples, and the schedule ends together with the run.
"""

import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from fractions import Fraction
from types import FunctionType, MethodType
from typing import Any, Literal

from gossamer.errors import ConfigError
from gossamer.program.schedule.rate_checks import DRIFT_SHARE
from gossamer.program.schedule.run_length import RunLength
from gossamer.program.schedule.scheduler_kinds import (
    calls_by_wrapper,
    count_of,
    parts_of,
    schedulers_in,
    stated_length,
)
from gossamer.runtime.order.division import Batching

MadeFor = Literal["alone", "alone unless stated", "run unless stated"]
"""The steps that schedulers count: the standalone program's ("alone"), or the run's.

With "unless stated", a scheduler's stated length can overrule that assumption.
"""

PREPARE_BOTH = (
    "size it as for one machine, from the unprepared loader, and in your own loop write `loader, "
    "scheduler = run.prepare(loader, scheduler)`"
)


@dataclass(frozen=True)
class ScheduleClock:
    """Converts a run's steps to those of the standalone program, which trains on all the data.

    Args:
        epoch_steps: the standalone program's steps in an epoch; a fraction if its last gradient
            accumulation is incomplete.
        size: the examples in one of these steps.
        calls: the scheduler steps for each of the program's calls, under Accelerate's wrapper.
    """

    batching: Batching
    epoch_steps: Fraction
    size: int
    calls: int = 1

    def step_at(self, run_step: int) -> int:
        """Return the standalone program's step at the point in the data of step `run_step`."""
        batching, size = self.batching, Fraction(self.size)
        if abs(batching.examples / size - self.epoch_steps) >= 1:  # as when a site has its own data
            size = batching.examples / self.epoch_steps
        epoch, steps = divmod(run_step, batching.epoch_steps)
        within = min(steps * sum(batching.sizes) / size, max(Fraction(0), self.epoch_steps - 1))
        return int(epoch * self.epoch_steps + within)

    def state(self) -> dict[str, float]:
        """Return the values in which two sites' step conversions may differ, as JSON data."""
        return {"epoch_steps": float(self.epoch_steps), "calls": self.calls}


@dataclass(frozen=True, kw_only=True)
class EpochPlan:
    """The sizes of a program's epochs and steps, both standalone and as a site of a run.

    Args:
        batches: the batches in an epoch of the standalone program.
        accumulate, site_accumulate: the batches in one of its steps, and in one of the site's.
        size: the examples in one of its steps.
        sizes_alone: that of each site's program, before the run has divided its batch.
        calls: the scheduler steps for each of the program's calls; see `ScheduleClock`.
        knows_share: the schedulers may have been sized by the prepared loader's length, which is a
            site's share of an epoch.
    """

    batching: Batching
    epochs: float
    batches: int
    accumulate: int
    site_accumulate: int
    size: int
    sizes_alone: tuple[int, ...] = ()
    calls: int = 1
    knows_share: bool = False

    @property
    def _steps_alone(self) -> int:
        return -(-self.batches // self.accumulate)

    def clock_for(self, schedulers: object, made_for: MadeFor) -> ScheduleClock | None:
        """Return the conversion from the run's steps to those that the schedulers count.

        Returns None if they count the run's steps already.
        """
        lengths = list(filter(None, map(stated_length, schedulers_in(schedulers))))
        if made_for != "alone" and any(map(self._fits_run, lengths)):
            return None
        # A schedule may also be stepped in every batch, or be sized by the site's accumulation.
        site_size = self.size // self.accumulate * self.site_accumulate
        as_site = replace(self, accumulate=self.site_accumulate, size=site_size, sizes_alone=())
        for length in lengths:
            per_step = self._clock_of_length(length, self.calls)
            per_site_step = as_site._clock_of_length(length, self.calls)
            per_batch = as_site._clock_of_length(length, self.calls * self.site_accumulate)
            clock = per_step or per_site_step or per_batch
            if clock:
                return clock
        return None if made_for == "run unless stated" else self._clock

    @property
    def _clock(self) -> ScheduleClock:
        return ScheduleClock(self.batching, Fraction(self._steps_alone), self.size, self.calls)

    def _fits_run(self, length: int) -> bool:
        """Return whether a schedule of `length` steps was sized for the run's number of steps."""
        paces = (1, self.calls, self.site_accumulate) if self.knows_share else (self.calls,)
        return any(length == math.ceil(self.epochs * self.batching.epoch_steps) * n for n in paces)

    def _clock_of_length(self, length: int, calls: int) -> ScheduleClock | None:
        """Return a clock under which a schedule of `length` ends with the run, if there is one.

        Args:
            calls: the scheduler steps in each step of the clock.
        """
        clock = self._clock
        steps = Fraction(length, calls) / Fraction(self.epochs)
        if self.batches // self.accumulate <= steps < clock.epoch_steps:
            return replace(clock, epoch_steps=steps)
        if abs(steps - clock.epoch_steps) * self.epochs <= 1:
            return clock
        # Sized by a count of examples: for several ranks, or once for sites with unequal batches.
        for size in (*self.sizes_alone, *self.batching.sizes):
            if abs(steps - Fraction(self.batching.examples, size)) < 1:
                return replace(clock, epoch_steps=steps, size=size)
        return None

    def warning(self, scheduler: Any, calls: int, *, has_clock: bool) -> str | None:
        """Return a warning if a schedule with `calls` in each step ends far from the run's end."""
        steps = math.ceil(self.epochs * self.batching.epoch_steps) * calls
        alone = math.ceil(self.epochs * self._steps_alone) * calls
        if alone <= (1 + DRIFT_SHARE) * steps:
            return None
        name = type(scheduler).__name__
        length = stated_length(scheduler)
        is_sized_short = (length or 0) < alone * (1 - DRIFT_SHARE)
        if has_clock and self.knows_share and is_sized_short:
            return (
                f"the schedule ({name}) will go through the {alone} steps of one machine, but was "
                f"prepared after `len(loader)` gave a site's share, {steps} steps in all. If it "
                f"was sized for that share, it ends early: {PREPARE_BOTH}"
            )
        peak, at_end, beyond = _factors(scheduler, steps, alone)
        if has_clock and at_end <= 0 < peak:
            return (
                f"the schedule ({name}) reaches 0 within {steps} of the {alone} steps of one "
                f"machine, and the run advances it through all of those; make it for {alone}"
            )
        length = length or max(getattr(scheduler, "milestones", None) or [0])
        is_decay_ahead = at_end > peak / 4 and 0 <= beyond < at_end / 2
        if has_clock:
            return None
        outlasts_run = length > (1 + DRIFT_SHARE) * steps
        if outlasts_run or is_decay_ahead:
            return (
                f"the schedule ({name}) is cut short: the run ends at its step {steps}, and the "
                f"program alone at {alone}. To use the whole schedule, {PREPARE_BOTH}"
            )
        return None


def _factors(scheduler: Any, steps: int, alone: int) -> tuple[float, float, float]:
    """Return a `LambdaLR`'s factors: its peak up to `steps`, at `steps`, and at `alone - 1`.

    All are 0 for other schedulers, or if the function cannot be evaluated there.
    """
    first, last = list(parts_of(scheduler))[-1]
    points = [steps * tenth // 10 for tenth in range(11)] + [alone - 1]
    for function in getattr(last, "lr_lambdas", ())[:1]:
        # A function that was made for the run's steps need not be defined beyond them.
        with suppress(LookupError, ArithmeticError, AssertionError, TypeError, ValueError):
            *factors, beyond = (float(function(max(0, point - first))) for point in points)
            return max(factors), factors[-1], beyond
    return 0.0, 0.0, 0.0


def evaluate_within(given: object, context: Callable[[], AbstractContextManager[None]]) -> None:
    """Wrap the `lr_lambdas` of the `given` schedulers so that they run inside `context()`.

    Such a function may read a loader's length at each call, which the context can override.
    """

    def within(function: Callable[[int], float]) -> Callable[[int], float]:
        def factor(step: int) -> float:
            with context():
                return function(step)

        if isinstance(function, FunctionType | MethodType):
            return factor
        return function

    for scheduler in schedulers_in(given):
        for _, part in parts_of(scheduler):
            if hasattr(part, "lr_lambdas"):
                part.lr_lambdas = [within(function) for function in part.lr_lambdas]


def check_pace(given: object, num_processes: int, num_steps: Callable[[], int]) -> None:
    """Raise `ConfigError` if Accelerate would step a schedule too fast, once for each process.

    That is so if the schedule is no longer than the run. If its length is unknown, only warn.

    Args:
        given: the `scheduler=` of `gm.join`.
        num_steps: returns the run's total steps; all processes of the site call it.
    """
    for wrapper in given if isinstance(given, Sequence) else (given,):
        if calls_by_wrapper(wrapper, num_processes) == 1:
            continue
        how = (
            f"Accelerate steps a scheduler that it has prepared {num_processes} times in each "
            f"step, once for each process"
        )
        advice = (
            "Leave it out of `accelerator.prepare`, and step it `if accelerator.sync_gradients`"
        )
        length = stated_length(getattr(wrapper, "scheduler", None))
        if length is None:
            warnings.warn(
                f"{how}, so a schedule in the run's steps is too fast. {advice}", stacklevel=3
            )
        elif length <= num_steps():
            raise ConfigError(
                f"scheduler: {how}, so this schedule of {length} steps would end after "
                f"{-(-length // num_processes)} of the run's {num_steps()}. {advice}"
            )


def steps_left_in(given: object) -> list[int]:
    """Return the remaining steps of each given scheduler that states its total length."""
    schedulers = given if isinstance(given, Sequence) else (given,)
    steps_left = []
    for member in schedulers:
        length = stated_length(member)
        if length is not None:
            steps_left.append(length - (count_of(member) or 0))
    return steps_left


def length_warning(steps_left: Sequence[int], run: RunLength) -> str | None:
    """Return a warning if a token budget ends the run long before the LR schedule's end."""
    longest = max(steps_left, default=0)
    if run.tokens is None or longest <= (1 + DRIFT_SHARE) * run.num_steps:
        return None
    return (
        f"the learning-rate schedule has {longest} steps, and train.tokens ends this run at its "
        f"step {run.num_steps}, however many steps the worker does; make it for `run.num_steps`"
    )
