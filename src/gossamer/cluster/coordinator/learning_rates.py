"""Finds sites that train with different learning rates at the same point of the run."""

from __future__ import annotations

import math
from collections.abc import Iterable

from gossamer.membership.protocol import UsedRate

_KEPT = 1024  # points; a site that is further behind is not compared
_TOLERANCE = 0.01


class RateComparison:
    """Compares each rate with the first that was reported for its step and epoch.

    Asynchronous sites report at different steps, so rates that stay constant are compared too.
    """

    def __init__(self, generation: int = 0) -> None:
        self.generation = generation  # programs may change between two
        self._first: dict[tuple[float, int | None], tuple[int, float]] = {}
        self._constant: dict[int, tuple[UsedRate, UsedRate]] = {}  # by worker: from and to
        self._has_warned = False

    def warning(self, worker: int, rates: Iterable[UsedRate]) -> str | None:
        """Take a worker's rates, and return a warning for the first difference."""
        for used in () if self._has_warned else rates:
            other, rate = self._first.setdefault((used.step, used.epoch), (worker, used.rate))
            if len(self._first) > _KEPT:
                del self._first[next(iter(self._first))]
            other, rate = self._constant_beside(worker, used) or (other, rate)
            if other != worker and not math.isclose(rate, used.rate, rel_tol=_TOLERANCE):
                self._has_warned = True
                return (
                    f"at step {int(used.step)} worker {worker} trains with a learning rate of "
                    f"{used.rate:g}, and worker {other} with {rate:g}. Give all sites the same "
                    f"schedule: give it to `run.prepare`, or compute it from the run's step; one "
                    f"that follows a metric needs the same value on all sites"
                )
        return None

    def _constant_beside(self, worker: int, used: UsedRate) -> tuple[int, float] | None:
        """Return a worker that has kept another rate while this one has kept its own."""
        first, last = self._constant.get(worker, (used, used))
        if used.step < last.step:  # reported before
            return None
        first = first if used.rate == first.rate else used
        self._constant[worker] = first, used
        for other, (start, end) in self._constant.items():
            shares_steps = max(first.step, start.step) < min(used.step, end.step)
            shares_epoch = (first.epoch or 0) <= (end.epoch or 0) and (start.epoch or 0) <= (
                used.epoch or 0
            )
            if (
                shares_steps
                and shares_epoch
                and not math.isclose(end.rate, used.rate, rel_tol=_TOLERANCE)
            ):
                return other, end.rate
        return None
