"""Reports a training loss that is NaN or infinite.

The gradients of such a loss may be finite, so that no check of the weights would notice it.
"""

import math
from collections.abc import Sequence
from contextvars import copy_context
from typing import NamedTuple

from gossamer.notices import notify
from gossamer.printing import tensors_named

_REPEAT_FACTOR = 10  # the warning comes at the first case, the tenth, the hundredth and so on


class LossSpan(NamedTuple):
    """The steps whose losses are in a sum.

    Attributes:
        is_complete: the program has given a loss for each.
        bounded: the names of the parameters that the loop keeps within bounds.
    """

    last_step: int
    is_complete: bool
    bounded: Sequence[str]


class LossCheck:
    """Checks a site's losses as they reach the network thread, which owns it."""

    def __init__(self) -> None:
        self._context = copy_context()  # has the run's notices, which helper threads lack
        self._num_cases = 0
        self._next_warning = 1

    def checked(self, loss: float, span: LossSpan) -> float:
        """Return a sum or mean of losses as it is to be reported: NaN if it lacks some."""
        if not math.isfinite(loss):
            self._warn_of(loss, span)
        return loss if span.is_complete else math.nan

    def _warn_of(self, loss: float, span: LossSpan) -> None:
        step = span.last_step
        self._num_cases += 1
        if self._num_cases < self._next_warning:
            return
        self._next_warning *= _REPEAT_FACTOR
        weights = tensors_named(span.bounded) or "a weight"
        self._context.run(
            notify,
            "loss_not_finite",
            f"the training loss was {loss} at or shortly before step {step}. Check the data and "
            f"the learning rate; if the loss needs {weights} within bounds, enforce them in "
            f"`gm.join(project=function)`",
        )
