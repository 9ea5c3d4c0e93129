"""Detects optimizers that overwrite the average of the workers with their own copy of the weights.

An optimizer with master weights computes in a copy of higher precision. Its first step after an
average writes that copy to the model, so that the average is lost and the worker trains alone.
"""

import torch
from torch import Tensor

FAR = 4.0  # the factor by which one distance must exceed another to count as much larger
EVIDENCE = 8  # sampled values that must revert, over consecutive averages; fewer may be chance
ROUNDING = 1e-6  # fraction of the weights' norm by which fp32 rounding in an outer step moves them


class OverwriteCheck:
    """Detects an optimizer step that reverts the weights to their values before an averaging.

    The average was overwritten if the first step after it ends near the weights before it and far
    from those after it, compared with the length of the second step. So rounds need two steps. If
    the average has changed the weights by less than that length, the next round is checked instead.
    The check ends with the first average that was not overwritten, even if that average covers only
    a part of the model.

    A constraint, such as pruning or clamping, also undoes the average, but only in the weights that
    it fixes. So zeros are no evidence, and weights that move in both steps must revert too.

    All tensor arguments are 1-D samples of the same weights.
    """

    def __init__(self) -> None:
        self._before: Tensor | None = None
        self._agreed: Tensor | None = None
        self._first: Tensor | None = None  # after the first step that has changed them
        self.is_over = False  # an average has survived the optimizer's steps
        self._num_returned = 0

    @property
    def awaits_steps(self) -> bool:
        """Return whether `stepped` must be given a sample of the weights after the next step."""
        return self._agreed is not None

    @property
    def awaits_average(self) -> bool:
        """Return whether the check needs a sample of the averaged weights (`agreed`) next."""
        return self._before is not None and self._agreed is None

    def before(self, weights: Tensor) -> None:
        """Record a sample of the weights just before they are averaged with other workers'."""
        self._before = weights
        self._agreed = None
        self._first = None

    def agreed(self, weights: Tensor) -> None:
        """Record a sample of the weights just after they were averaged with other workers'."""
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
        from_old = _distance(first, before)
        from_new = _distance(first, agreed)
        one_step = FAR * _distance(weights, first)
        change = _distance(before, agreed)
        rounding = ROUNDING * float(torch.linalg.vector_norm(weights))
        is_moving = (before != first) & (first != weights)
        before, agreed, first, _ = samples * is_moving
        have_moving_returned = FAR / 2 * _distance(first, before) < _distance(first, agreed)
        if max(FAR * from_old, one_step, rounding) < from_new and have_moving_returned:
            self._num_returned += weights.numel()
            return self._num_returned >= EVIDENCE
        self._num_returned = 0
        self.is_over = 0 < one_step < change and from_new < from_old
        return False


def _distance(a: Tensor, b: Tensor) -> float:
    return float(torch.linalg.vector_norm(a - b))
