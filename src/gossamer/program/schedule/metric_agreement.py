"""Gives a scheduler such as `ReduceLROnPlateau` the same metrics at all sites.

Synchronous sites call it at the same step, and wait for each other in each round anyway. So each
call waits for the mean of the sites' values, as a DDP program all-reduces its validation loss
(`MetricAgreement`).

Asynchronous sites have no common step at which to wait for each other. So the loop's call only
sends its metric to the coordinator, which makes one series of all sites' values. A later `run.step`
steps the scheduler with each new value of that series (`PooledMetrics`).
"""

import math
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from gossamer.core.introspection import signature_of
from gossamer.program.ranks.site import Site
from gossamer.program.schedule.call_counts import CallCount
from gossamer.program.schedule.scheduler_kinds import stepping_method
from gossamer.runtime.membership.protocol import METRICS_MAX, MetricSeriesPart

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
"""Those of a call, by position and by name."""

MeanOfSites = Callable[[int, float], float]
"""Takes the run's step and this site's value, and returns the mean over the sites."""

_NAMES = ("metrics", "metric")  # of the argument, in PyTorch and in timm
Exchange = Callable[[dict[str, Any], float], Future[MetricSeriesPart | None]]
"""Begins to send the fields of a `SiteMetrics` after a delay in seconds; None: it has failed."""

_DELAYS_S = 0.01, 1.0  # between two questions for news; they double after a site's own value
_LAST_TAKEN = 32  # values that are saved, by which a resumed run's sites may differ


class _MetricCall:
    """Finds and replaces the metric among the arguments of one scheduler's calls."""

    def __init__(self, scheduler: Any) -> None:
        self._signature = signature_of(getattr(scheduler, stepping_method(scheduler)))
        self._name = next((name for name in _NAMES if name in self._signature.parameters), "")

    def metric_in(self, arguments: Arguments) -> float | None:
        """Return a call's metric; None if it has none."""
        args, named = arguments
        metric = self._signature.bind(*args, **named).arguments.get(self._name)
        return None if metric is None else float(metric)

    def with_metric(self, arguments: Arguments, metric: float) -> Arguments:
        """Return a call's arguments with this metric."""
        args, named = arguments
        call = self._signature.bind_partial(*args, **named)
        call.arguments[self._name] = metric
        return call.args, call.kwargs

    def is_complete(self, arguments: Arguments) -> bool:
        """Return whether the scheduler needs no other arguments than these and a metric."""
        args, named = self.with_metric(arguments, 0.0)
        try:
            self._signature.bind(*args, **named)
        except TypeError:
            return False
        return True


class MetricAgreement:
    """Replaces the metric in the calls of one scheduler by its mean over the sites.

    Args:
        current_step: returns the run's step.
    """

    def __init__(
        self, scheduler: Any, current_step: Callable[[], int], mean_of_sites: MeanOfSites
    ) -> None:
        self._call = _MetricCall(scheduler)
        self._current_step = current_step
        self._mean_of_sites = mean_of_sites
        self._last_step: int | None = None

    def agreed(self, arguments: Arguments) -> Arguments:
        """Return the arguments of a call, with the sites' mean in place of this site's metric."""
        metric = self._call.metric_in(arguments)
        if metric is None:
            return arguments
        step = self._current_step()
        # To wait in every step would cost a round trip each time.
        is_frequent = self._last_step is not None and step - self._last_step in (0, 1)
        self._last_step = step
        if is_frequent:
            return arguments
        return self._call.with_metric(arguments, self._mean_of_sites(step, metric))


class PooledMetrics:
    """Holds back the metrics that a loop gives one scheduler, and supplies the run's series.

    Each rank has one. Only rank 0's metrics count, and all ranks get the series at the same step,
    also if the loop steps the scheduler on rank 0 alone.

    Args:
        current_step: returns the run's step.
    """

    def __init__(
        self, scheduler: Any, site: Site, current_step: Callable[[], int], exchange: Exchange
    ) -> None:
        self._call = _MetricCall(scheduler)
        self._site = site
        self._current_step = current_step
        self._exchange = exchange
        self._arguments: Arguments = (), {}  # of the loop's last call; timm's has the epoch too
        self._unsent: list[tuple[int, float | None]] = []
        self._asked: Future[MetricSeriesPart | None] | None = None
        self._num_under_way = 0  # of the unsent values
        self._asked_after = 0  # values of the series
        self._delay_s = 0.0

    def agreed(self, arguments: Arguments) -> Arguments | None:
        """Take the metric of the loop's call, and return None: the call is not made now."""
        metric = self._call.metric_in(arguments)
        if metric is None:
            return arguments
        self._arguments = arguments
        if self._site.is_leader:
            self._unsent.append((self._current_step(), metric if math.isfinite(metric) else None))
        return None

    def due_calls(self, count: CallCount) -> list[Arguments]:
        """Return the calls for the series' new values, and note them in `count`; on all ranks."""
        news = self._site.broadcast(lambda: self._news(count))
        values = news["values"]
        if not values:
            return []
        count.metrics_taken = news["first"] + len(values)
        count.last_metrics = [*count.last_metrics, *values][-_LAST_TAKEN:]
        metrics = (math.nan if value is None else value for value in values)
        return [self._call.with_metric(self._arguments, metric) for metric in metrics]

    def _news(self, count: CallCount) -> dict[str, Any]:
        """Return the values that have arrived since the last step, or ask for more."""
        part = self._answer()
        is_next = self._asked_after == count.metrics_taken  # unless a state was loaded meanwhile
        if part and is_next and part.values and self._call.is_complete(self._arguments):
            return {"first": part.first, "values": part.values}
        if self._asked is None:
            self._ask(count)
        return {"values": ()}

    def _answer(self) -> MetricSeriesPart | None:
        asked = self._asked
        if asked is None:
            return None
        if self._unsent and not self._num_under_way:  # a mere question must not hold these up
            asked.cancel()
        if not asked.done():
            return None
        self._asked = None
        part = None if asked.cancelled() else asked.result()
        if part is not None:
            del self._unsent[: self._num_under_way]
            self._num_under_way = 0
        return part

    def _ask(self, count: CallCount) -> None:
        least_s, most_s = _DELAYS_S
        is_new = self._unsent and not self._num_under_way
        self._delay_s = 0.0 if is_new else min(most_s, max(least_s, 2 * self._delay_s))
        values = tuple(self._unsent[:METRICS_MAX])
        self._num_under_way = len(values)
        self._asked_after = count.metrics_taken
        taken = {"taken": count.metrics_taken, "last_taken": tuple(count.last_metrics)}
        self._asked = self._exchange({"values": values, **taken}, self._delay_s)
