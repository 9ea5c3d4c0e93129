"""Finds sites that train with different learning rates at the same point of the run."""

import math
from collections import defaultdict, deque
from collections.abc import Iterable
from typing import NamedTuple

from gossamer.runtime.membership.protocol import RATES_APART, UsedRate

_KEPT = 1024  # points; a site that is further behind is not compared
_RECENT = 64  # points of each site
_SPAN = 3  # points, between which another site's are compared
_TOLERANCE = 0.01


class _Point(NamedTuple):
    """The learning rate of one site's parameter group at a point of the run."""

    worker: int
    step: float
    epoch: int
    rate: float


class RateComparison:
    """Compares the sites' learning rates, in each parameter group of all their optimizers."""

    def __init__(self, generation: int = 0) -> None:
        self.generation = generation  # programs may change between two
        self._groups: dict[tuple[int, int], _GroupComparison] = defaultdict(_GroupComparison)
        self._reported: dict[int, tuple[UsedRate, ...]] = {}  # by worker, as reports repeat them
        self._has_warned = False

    def warning(self, worker: int, rates: Iterable[UsedRate]) -> str | None:
        """Take a worker's rates, and return a warning for the first difference."""
        if self._has_warned:
            return None
        known = self._reported.get(worker, ())
        self._reported[worker] = tuple(rates)
        for used in self._reported[worker]:
            if used in known:
                continue
            if text := self._difference(worker, used):
                self._has_warned = True
                return text
        return None

    def _difference(self, worker: int, used: UsedRate) -> str | None:
        for index, rate in enumerate(used.rates):
            # Libraries group one model differently, so unlike sites share only the first group.
            num_groups = len(used.rates) if index else 0
            own = _Point(worker, used.step, used.epoch or 0, rate)
            other = self._groups[index, num_groups].differing(own, is_exact=used.is_exact)
            if other is None:
                continue
            where = f" in parameter group {index} of its optimizers" if index else ""
            return (
                f"at step {int(used.step)} worker {worker} trains with a learning rate of "
                f"{rate:g}{where}, and worker {other.worker} with {other.rate:g}. Give all sites "
                f"the same schedule: give it to `run.prepare`, or compute it from the run's step; "
                f"one that follows a metric needs the same values on all sites, as from "
                f"`run.held_out`"
            )
        return None


class _GroupComparison:
    """Compares one parameter group's learning rates, which sites may report at different steps."""

    def __init__(self) -> None:
        self._first: dict[tuple[float, int], _Point] = {}  # by step and epoch
        self._constant: dict[int, tuple[_Point, _Point]] = {}  # by worker: from and to
        self._recent: dict[int, deque[_Point]] = defaultdict(lambda: deque(maxlen=_RECENT))

    def differing(self, own: _Point, *, is_exact: bool) -> _Point | None:
        """Take a site's next point, and return another site's that contradicts it."""
        far_apart = self._far_apart(own)
        if not is_exact:
            return far_apart
        at_same_step = self._at_same_step(own)
        return self._constant_beside(own) or at_same_step or far_apart

    def _at_same_step(self, own: _Point) -> _Point | None:
        """Return the first point of this step and epoch, if it has another rate."""
        first = self._first.setdefault((own.step, own.epoch), own)
        if len(self._first) > _KEPT:
            del self._first[next(iter(self._first))]
        return first if _differ(first, own) else None

    def _constant_beside(self, own: _Point) -> _Point | None:
        """Return the point of a site that has kept another rate while this one has kept its own."""
        since, last = self._constant.get(own.worker, (own, own))
        if own.step < last.step:  # the site has gone back to a checkpoint
            return None
        if own.rate != since.rate:
            since = own
        self._constant[own.worker] = since, own
        for start, end in self._constant.values():
            shares_steps = max(since.step, start.step) < min(own.step, end.step)
            shares_epoch = since.epoch <= end.epoch and start.epoch <= own.epoch
            if shares_steps and shares_epoch and _differ(end, own):
                return end
        return None

    def _far_apart(self, own: _Point) -> _Point | None:
        """Return the point of a site that stays far above or below this one's last few rates."""
        self._recent[own.worker].append(own)
        span = list(self._recent[own.worker])[-_SPAN:]
        if len(span) < _SPAN:
            return None
        lowest = min(point.rate for point in span)
        highest = max(point.rate for point in span)
        for points in self._recent.values():
            within = [point for point in points if _is_between(span[0], point, own)]
            is_above = all(point.rate > RATES_APART * highest for point in within)
            is_below = all(RATES_APART * point.rate < lowest for point in within)
            if len(within) > 1 and (is_above or is_below):
                return within[-1]
        return None


def _differ(one: _Point, other: _Point) -> bool:
    is_close = math.isclose(one.rate, other.rate, rel_tol=_TOLERANCE)
    return one.worker != other.worker and not is_close


def _is_between(first: _Point, point: _Point, last: _Point) -> bool:
    return first.step <= point.step <= last.step and first.epoch <= point.epoch <= last.epoch
