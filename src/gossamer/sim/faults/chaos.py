"""Failures of single chips in workers that consist of thousands of them.

Chips fail as a Poisson process. A failure is noticed after a while, in which the worker trains on;
what fails until then is handled together. The worker stops to continue without the failed chips
(shrink), and again when they are back (grow). What fails while it is stopped is handled by that
stop. So between two shrinks a worker trains for 1/rate + notice seconds on average, and the share
of its time that it trains is

    goodput = 1 / (1 + D rate / (1 + notice rate)),      D = shrink + grow

Source: the failure model of Decoupled DiLoCo (arXiv:2604.21428). Its chips return after times from
an exponentiated Weibull distribution, of which neither the parameters nor the length of a stop are
published. So `chips_return` is a constant, and the times of stops are fitted to the paper's table
of goodputs: `elastic` and `restart`.
Idle chips are not charged; a chip of a million that is away for a minute is negligible. But a
failed chip may take its whole slice away, a fixed part of the worker. With `slices` that is so:
until the chips are back, the worker trains on smaller batches, in the same time for each step.
"""

import bisect
import heapq
from typing import Self

from pydantic import Field, model_validator

from gossamer.core.checks import FAULTS_PER_HOUR_MAX
from gossamer.core.settings import Settings
from gossamer.core.units import Count, Duration
from gossamer.sim.clock import to_ns
from gossamer.sim.faults.timeline import Timeline, Window, exponential_ns

YEAR_S = 365.0 * 86400.0


class Chaos(Settings):
    """Failures of chips; the recipe's [faults.chaos].

    The defaults for notice, shrink and grow are fitted to published goodputs of elastic training,
    so that the worst of 25 cells is off by least (3.4 points; rms 1.5). How shrink and grow divide
    their sum of 25.5 s, and when chips return, is a choice of ours.
    """

    chips: Count = Field(
        gt=0, description="number of chips in the run, shared equally by the workers"
    )
    chip_lifetime: Duration = Field(
        default=YEAR_S,
        gt=0,
        description="mean time between failures of one chip (paper: 1 year)",
    )
    notice: Duration = Field(
        default=5.75,
        ge=0,
        description="time from a failure until the worker stops because of it (fitted)",
    )
    shrink: Duration = Field(
        default=12.75,
        gt=0,
        description="duration of the stop in which the worker removes failed chips (fitted)",
    )
    grow: Duration = Field(
        default=12.75,
        ge=0,
        description="duration of the stop in which the worker adds chips that are back; 0: no "
        "stop (fitted)",
    )
    chips_return: Duration = Field(
        default=60.0, ge=0, description="time until a failed chip is back (not published)"
    )
    slices: int | None = Field(
        default=None,
        ge=2,
        description="number of equal parts of a worker; a failure disables one of them until its "
        "chips are back, and batches are smaller meanwhile; if unset: batches keep their size",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.slices and not self.grow:
            raise ValueError("slices: failed ones come back with a stop to take them in; set grow")
        if (per_hour := 3600 * self.chips / self.chip_lifetime) > FAULTS_PER_HOUR_MAX:
            raise ValueError(
                f"chips: at most {FAULTS_PER_HOUR_MAX:,} can fail in an hour; got {per_hour:.3g}; "
                f"give fewer, or a longer chip_lifetime"
            )
        return self

    def rate(self, num_workers: int) -> float:
        """Failures of one worker's chips per second."""
        return self.chips / num_workers / self.chip_lifetime


def elastic(chips: float) -> Chaos:
    """Return the failure model of a worker that continues without its failed chips."""
    return Chaos(chips=chips)


def restart(chips: float) -> Chaos:
    """Return the model of a job that restarts from its checkpoint; rms error 1.1 points."""
    return Chaos(chips=chips, notice=5.0, shrink=86.0, grow=0.0)


class Stops(Timeline):
    """The stops of one worker; a pure function of its arguments.

    Args:
        chaos: rates and times.
        num_workers: how many workers share the chips.
        seed, worker: name the stream of draws.
    """

    def __init__(self, chaos: Chaos, num_workers: int, seed: int, worker: int) -> None:
        super().__init__()
        self._mean_s = 1 / chaos.rate(num_workers)
        self._notice = to_ns(chaos.notice)
        self._shrink = max(1, to_ns(chaos.shrink))
        self._grow = to_ns(chaos.grow)
        self._away = to_ns(chaos.chips_return)
        self._key = (seed, "chaos", worker)
        self._missing: list[int] = []  # by stop: failures whose chips are away after it
        self._slices = chaos.slices or 1
        self._shrinks = 0
        self._returns: list[int] = []  # heap: when failed chips are back
        # Laid out up to here. It has run for a while at time 0, when chips are away as at any time.
        self._now = -10 * (self._away + self._shrink + self._grow)
        self._due = self._next_shrink(self._now)

    def _next_shrink(self, after_ns: int) -> int:
        trained_ns = exponential_ns(self._mean_s, *self._key, self._shrinks)
        self._shrinks += 1
        return after_ns + trained_ns + self._notice

    def _next_grow(self) -> int | None:
        """Return when chips are taken in, where that comes before the next failure."""
        grow = max(self._returns[0], self._now) if self._returns else None
        return grow if grow is not None and grow <= self._due else None

    def _upcoming(self) -> Window:
        grow = self._next_grow()
        if grow is not None:
            return Window(grow, grow + self._grow)
        return Window(self._due, self._due + self._shrink)

    def _pass(self, window: Window) -> None:
        is_growth = self._next_grow() is not None
        self._now = window.end_ns
        if is_growth:
            heapq.heappop(self._returns)
            self._due += self._grow  # failures, and the notice of them, count training time
        else:
            if self._grow:
                heapq.heappush(self._returns, window.start_ns + self._away)
            self._due = self._next_shrink(self._now)
        self._missing.append(len(self._returns))

    def slices_at(self, at_ns: int) -> tuple[int, int]:
        """Return how many slices a step that begins at `at_ns` has, at least one, and of how many.

        Within a stop: how many there are after it.
        """
        index = bisect.bisect_right(self._starts, self.covered_until(at_ns)) - 1
        missing = self._missing[index] if index >= 0 else 0
        return max(1, self._slices - missing), self._slices
