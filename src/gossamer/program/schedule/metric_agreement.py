"""Gives a scheduler such as `ReduceLROnPlateau` the same metric at all synchronous sites.

They call it at the same step, and wait for each other in each round anyway. So each call waits for
the mean of the sites' values, as a DDP program all-reduces its validation loss. Asynchronous sites
have `pooled_metrics` instead.
"""

from collections.abc import Callable
from typing import Any

from gossamer.core.signatures import signature_of
from gossamer.program.schedule.scheduler_kinds import stepping_method

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
"""Those of a call, by position and by name."""

MeanOfSites = Callable[[int, float], float]
"""Takes the run's step and this site's value, and returns the mean over the sites."""

_NAMES = ("metrics", "metric")  # of the argument, in PyTorch and in timm


class MetricCall:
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
        self._call = MetricCall(scheduler)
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
