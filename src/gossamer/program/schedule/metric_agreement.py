"""Gives a scheduler such as `ReduceLROnPlateau` the same metric at all synchronous sites.

They call it at the same step, and wait for each other in each round anyway. So each call waits for
the mean of the sites' values, as a DDP program all-reduces its validation loss. Asynchronous sites
have no common step, and keep their own values.
"""

from collections.abc import Callable
from typing import Any

from gossamer.program.schedule.scheduler_kinds import stepping_method
from gossamer.utils.signatures import signature_of

MeanOfSites = Callable[[int, float], float]
"""Takes the run's step and this site's value, and returns the mean over the sites."""

_NAMES = ("metrics", "metric")  # of the argument, in PyTorch and in timm


class MetricAgreement:
    """Replaces the metric in the calls of one scheduler by its mean over the sites.

    Args:
        current_step: returns the run's step.
    """

    def __init__(
        self, scheduler: Any, current_step: Callable[[], int], mean_of_sites: MeanOfSites
    ) -> None:
        self._signature = signature_of(getattr(scheduler, stepping_method(scheduler)))
        self._current_step = current_step
        self._mean_of_sites = mean_of_sites
        self._last_step: int | None = None

    def agreed(
        self, args: tuple[Any, ...], named: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments of a call, with the sites' mean in place of this site's metric."""
        call = self._signature.bind(*args, **named)
        name = next((name for name in _NAMES if call.arguments.get(name) is not None), None)
        if name is None:
            return args, named
        step = self._current_step()
        # To wait in every step would cost a round trip each time.
        is_frequent = self._last_step is not None and step - self._last_step in (0, 1)
        self._last_step = step
        if is_frequent:
            return args, named
        call.arguments[name] = self._mean_of_sites(step, float(call.arguments[name]))
        return call.args, call.kwargs
