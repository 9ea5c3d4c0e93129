"""Tells new data at one site from a fault: the loss on new data falls.

Neither shows in one round, and a dropped update teaches nothing. So a worker whose loss has risen
gets a *trial*, in which its large updates are kept and its high loss is no divergence.
"""

import math
from statistics import fmean, stdev
from typing import Literal

from pydantic import BaseModel

RISEN = 2.0  # a factor between losses that is more than noise
_SPANS_MIN, _SPANS_MAX = 8, 32  # a span is a round, or several short ones; see `LossWatch`
_FALLEN = 0.98  # at most, from the first half of a trial to the second


class Trial(BaseModel):
    """The trial of a worker's change.

    Args:
        norm: that of the update with which the change began.
        first_loss: the loss of that round, of which the change may have filled only a part.
        losses: the mean loss of each span since.
        has_failed: no other trial begins until a round is without an alarm.
    """

    norm: float
    first_loss: float
    losses: list[float] = []
    has_failed: bool = False

    @property
    def level(self) -> float:
        """Return the loss that the change has led to."""
        return max([self.first_loss, *self.losses[:1]])

    def verdict(self) -> Literal["data", "fault"] | None:
        """Return the cause of the change; None if the losses do not show it yet."""
        losses, half = self.losses, len(self.losses) // 2
        if losses[-1] > RISEN * self.level:
            return "fault"
        if RISEN * losses[-1] < self.level:
            return "data"
        if len(losses) < _SPANS_MIN:
            return None
        fall = _FALLEN * fmean(losses[:half]) - fmean(losses[half:])
        standard_error = math.hypot(stdev(losses[:half]), stdev(losses[half:])) / math.sqrt(half)
        if abs(fall) < 3 * standard_error and len(losses) < _SPANS_MAX:
            return None
        return "data" if fall > 0 else "fault"
