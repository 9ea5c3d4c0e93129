"""Reports a training loss that is NaN or infinite.

The gradients of such a loss may be finite, so that no check of the weights would notice it.
"""

from __future__ import annotations

import math

from gossamer.cluster.join.ranks.site import Site, notify_of_site
from gossamer.cluster.join.state.projections import Projections
from gossamer.printing import tensors_named

_REPEAT_FACTOR = 10  # the warning comes at the first case, the tenth, the hundredth and so on


class LossCheck:
    """Checks the sums of a site's losses, whenever they are read from the device anyway."""

    def __init__(self, site: Site, projections: Projections) -> None:
        self._site = site
        self._projections = projections
        self._num_cases = 0
        self._next_warning = 1

    def check(self, total: float, step: int) -> None:
        """Warn if `total`, the sum of some losses up to `step`, is not finite."""
        if math.isfinite(total):
            return
        self._num_cases += 1
        if self._num_cases < self._next_warning:
            return
        self._next_warning *= _REPEAT_FACTOR
        weights = tensors_named(self._projections.names) or "a weight"
        notify_of_site(
            self._site,
            "loss_not_finite",
            f"the training loss was {total} at or shortly before step {step}. Check the data and "
            f"the learning rate; if the loss needs {weights} within bounds, enforce them at the "
            f"beginning of each step too",
        )
