"""Detects optimizers that overwrite the average of the workers with their own copy of the weights.

An optimizer with master weights computes in a copy of higher precision. Its first step after an
average writes that copy to the model, so that the average is lost and the worker trains alone.
"""

from __future__ import annotations

import torch
from torch import Tensor

FAR = 4.0  # a distance is much larger than another if it is so many times as large
EVIDENCE = 8  # values, over consecutive averages: fewer may return to their old ones by chance
ROUNDING = 1e-6  # share of their norm by which an outer step in fp32 may move weights by itself


class OverwriteCheck:
    """Compares the weights after the first step of a round with those before and after the average.

    The average was overwritten if that step ends near the weights before it and far from those
    after it, compared with the length of the second step. If the average has changed the weights by
    less than that, the next round is checked instead. So rounds need two steps. The check ends with
    the first average that was not overwritten. It may be of one fragment.

    A constraint, such as pruning or clamping, also undoes the average, but only in the weights that
    it holds. So weights that stay zero are no evidence, and those that move must return too.

    All tensors are the same sample of the weights, [n].
    """

    def __init__(self) -> None:
        self._before: Tensor | None = None
        self._agreed: Tensor | None = None
        self._first: Tensor | None = None  # after the first step that has changed them
        self._is_cleared = False
        self._num_returned = 0

    @property
    def is_over(self) -> bool:
        """Return whether the check has ended."""
        return self._is_cleared

    @property
    def awaits_steps(self) -> bool:
        """Return whether `stepped` has to be called after the next step."""
        return self._agreed is not None

    @property
    def awaits_average(self) -> bool:
        """Return whether `agreed` has to be called before the next step."""
        return self._before is not None and self._agreed is None

    def before(self, weights: Tensor) -> None:
        """Record the weights after the last step of a round."""
        self._before = weights
        self._agreed = None
        self._first = None

    def agreed(self, weights: Tensor) -> None:
        """Record the weights that the next round begins with."""
        if self._before is not None:
            self._agreed = weights

    def stepped(self, weights: Tensor) -> bool:
        """Record the weights after a step; return whether the step has overwritten the average."""
        assert self._before is not None and self._agreed is not None
        if self._first is None:
            if not torch.equal(weights, self._agreed):
                self._first = weights
            return False
        samples = torch.stack([self._before, self._agreed, self._first, weights])
        before, agreed, first, weights = samples * samples[2:].any(dim=0)
        self._before = self._agreed = self._first = None
        from_old, from_new = _distance(first, before), _distance(first, agreed)
        one_step, change = FAR * _distance(weights, first), _distance(before, agreed)
        rounding = ROUNDING * float(torch.linalg.vector_norm(weights))
        before, agreed, first, _ = samples * (weights != first)
        have_moving_returned = FAR / 2 * _distance(first, before) <= _distance(first, agreed)
        if max(FAR * from_old, one_step, rounding) < from_new and have_moving_returned:
            self._num_returned += weights.numel()
            return self._num_returned >= EVIDENCE
        self._num_returned = 0
        self._is_cleared = 0 < one_step < change and from_new < from_old
        return False


def _distance(a: Tensor, b: Tensor) -> float:
    return float(torch.linalg.vector_norm(a - b))
