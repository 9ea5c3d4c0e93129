"""Watches a loop's training loss for signs that the run has diverged.

`FirstLoss` is the loss with which the run begins, by which the guard sees an early explosion.
`LossCheck` reports a loss that is NaN or infinite. The gradients of such a loss may be finite, so
that no check of the weights would notice it.
"""

import math
from collections.abc import Sequence
from contextvars import copy_context
from typing import NamedTuple

from torch import Tensor

from gossamer.cluster.process.data.position import Position
from gossamer.notices import notify
from gossamer.printing import tensors_named

_EXAMPLES = 8  # the loss of fewer may be near 0 by chance
_REPEAT_FACTOR = 10  # the warning comes at the first case, the tenth, the hundredth and so on


class FirstLoss:
    """Averages the losses of the run's first steps, until these have enough examples.

    Args:
        num_samples: of the first step; they stand for its examples if no loader counts these.
    """

    def __init__(self, position: Position | None, num_samples: int) -> None:
        step_examples = max(1, num_samples)
        data = None if position is None else position.data_plan
        if data is not None and data.has_loader and not data.counts_batches:
            step_examples = data.size * data.examples_per_place
        self._num_steps = math.ceil(_EXAMPLES / step_examples)
        self._num_added = 0
        self._total: Tensor | float = 0.0

    def add(self, loss: Tensor | float) -> float | None:
        """Add a step's loss; return the mean if this step completes it."""
        self._total = self._total + loss
        self._num_added += 1
        if self._num_added < self._num_steps:
            return None
        return float(self._total) / self._num_steps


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
