"""Averages the metric that synchronous sites give a scheduler such as `ReduceLROnPlateau`.

Each site would otherwise decide by its own value. A mean is fixed once no further site will give a
value for that step, or a site has waited too long. Later sites get the same mean.
"""

from dataclasses import dataclass, field
from statistics import fmean

from gossamer.runtime.membership.protocol import MeanMetric, SchedulerMetric
from gossamer.runtime.membership.records import MemberRecord
from gossamer.runtime.membership.state_machine import Membership

_KEPT = 64  # calls of schedulers; a site that is further behind uses its own value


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
        if len(self._calls) > _KEPT:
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
