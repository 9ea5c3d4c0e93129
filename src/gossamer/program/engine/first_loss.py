"""The loss with which a program's run begins, by which the guard sees an early explosion."""

import math

from torch import Tensor

from gossamer.cluster.process.position import Position

_EXAMPLES = 8  # the loss of fewer may be near 0 by chance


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
