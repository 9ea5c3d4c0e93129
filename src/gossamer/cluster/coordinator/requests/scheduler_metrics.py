"""Pools the metric that the sites give a scheduler such as `ReduceLROnPlateau`.

Each site would otherwise decide by its own value.

Synchronous sites get the mean (`SchedulerMetrics`). It is fixed once no further site will give a
value for that step, or a site has waited too long. Later sites get the same mean.

Asynchronous sites get one series in place of their own values (`MetricSeries`), so all decide
alike, and no site waits. The next value is the mean of the sites' newest ones. It is fixed when
each site has given a new one, or when one has given two: a slow site may skip the steps at which it
evaluates. The sites save the end of the series with their schedulers, and a new coordinator takes
that.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from statistics import fmean

from gossamer.runtime.membership.protocol import (
    METRICS_MAX,
    MeanMetric,
    MetricSeriesPart,
    SchedulerMetric,
    SiteMetrics,
)
from gossamer.runtime.membership.records import MemberRecord
from gossamer.runtime.membership.state_machine import Membership

_CALLS_KEPT = 64  # calls of schedulers; a site that is further behind uses its own value
_VALUES_KEPT = 1 << 16  # values, for sites that are behind
# A mean without some site's data may be a best value that no later one reaches. So a site's first
# value is awaited for longer, but not for ever, as its program may never give one.
_AWAITED_FIRST = 4


@dataclass
class _Call:
    """The sites' values for one call of a scheduler; None stands for one that is not finite."""

    values: dict[int, float | None] = field(default_factory=dict)
    mean: MeanMetric = field(default_factory=MeanMetric)


class SchedulerMetrics:
    """The newest calls of the sites' schedulers."""

    def __init__(self) -> None:
        self._generation = 0
        self._calls: dict[tuple[int, int], _Call] = {}  # by step and scheduler
        self._newest: dict[int, int] = {}  # the step of each worker's last call

    def answer(self, given: SchedulerMetric, run: Membership) -> MeanMetric:
        """Take a site's value, and return the mean if it is fixed."""
        if run.generation != self._generation:  # the run may repeat steps
            self._generation = run.generation
            self._calls.clear()
            self._newest.clear()
        call = self._calls.setdefault((given.step, given.scheduler), _Call())
        if len(self._calls) > _CALLS_KEPT:
            del self._calls[next(iter(self._calls))]
        call.values[given.worker] = given.value
        self._newest[given.worker] = given.step
        others = (seat for seat in run.seats if seat.worker not in call.values)
        awaits_others = given.waits and any(self._may_call(seat, given.step) for seat in others)
        if not (call.mean.is_fixed or awaits_others):
            finite = [value for value in call.values.values() if value is not None]
            call.mean = MeanMetric(is_fixed=True, value=fmean(finite) if finite else None)
        return call.mean

    def _may_call(self, seat: MemberRecord, step: int) -> bool:
        """Return whether a process is a site whose loop has yet to go beyond a step."""
        if seat.role != "worker" or seat.phase != "running" or seat.figures.get("loop_has_ended"):
            return False
        reported: int = seat.figures.get("step", 0)
        return max(reported, self._newest.get(seat.worker, 0)) <= step


class MetricSeries:
    """The series of one scheduler, and the sites' values that it does not have yet."""

    def __init__(self) -> None:
        self._values: deque[float | None] = deque(maxlen=_VALUES_KEPT)
        self._count = 0  # of all values so far
        self._step = 0  # the earliest at which a site has given the last of them
        self._newest: dict[int, float | None] = {}  # by site, as is `_pending`
        self._pending: dict[int, deque[tuple[int, float | None]]] = {}

    def answer(self, given: SiteMetrics, sites: Collection[int]) -> MetricSeriesPart:
        """Take a site's values, and return the part of the series that it lacks.

        Args:
            sites: those whose loops still run.
        """
        self._adopt(given)
        pending = self._pending.setdefault(given.worker, deque())
        for step, value in given.values:
            if step < self._step:  # the series has gone on without it
                self._newest[given.worker] = value
            else:
                pending.append((step, value))
            self._fix_due(sites)
        self._fix_due(sites)  # a site may have left
        first = max(given.taken, self._count - len(self._values))
        last = min(self._count, first + METRICS_MAX)
        lacked = tuple(self._values[index - self._count] for index in range(first, last))
        return MetricSeriesPart(first=first, values=lacked)

    def _adopt(self, given: SiteMetrics) -> None:
        """Take over what a site has of the series from before this coordinator or generation."""
        lacked = given.taken - self._count
        if lacked > len(given.last_taken):
            self._values.clear()
        if lacked > 0:
            self._values.extend(given.last_taken[-lacked:])
            self._count = given.taken

    def _fix_due(self, sites: Collection[int]) -> None:
        while self._is_due(sites):
            heads = {site: values.popleft() for site, values in self._pending.items() if values}
            self._newest |= {site: value for site, (_, value) in heads.items()}
            self._step = min(step for step, _ in heads.values())
            # A site that has left still counts, so that the mean keeps its level.
            finite = [value for value in self._newest.values() if value is not None]
            self._values.append(fmean(finite) if finite else None)
            self._count += 1

    def _is_due(self, sites: Collection[int]) -> bool:
        most = max(map(len, self._pending.values()))
        awaited = [site for site in sites if not self._pending.get(site)]
        if not awaited:
            return most > 0
        return most > (1 if all(site in self._newest for site in awaited) else _AWAITED_FIRST)


class RunMetricSeries:
    """The series of all schedulers of a run that follow a metric."""

    def __init__(self) -> None:
        self._generation = 0
        self._series: dict[int, MetricSeries] = {}

    def answer(self, given: SiteMetrics, run: Membership) -> MetricSeriesPart:
        """Do `MetricSeries.answer` for the scheduler that a site names."""
        if run.generation != self._generation:  # the run may repeat steps
            self._generation = run.generation
            self._series.clear()
        running = (seat for seat in run.seats if seat.role == "worker" and seat.phase == "running")
        sites = [seat.worker for seat in running if not seat.figures.get("loop_has_ended")]
        return self._series.setdefault(given.scheduler, MetricSeries()).answer(given, sites)
