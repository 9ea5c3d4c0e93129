"""The *noise limit*: the learning rate up to which SGD bears the gradients of a smaller batch.

Near a minimum, gradient noise adds about rate * |gradient|^2 / (4 * (1 - momentum)) to SGD's loss.
A rate is far from unstable while that is at most a quarter of the loss itself. So the limit is
Polyak's step size, (1 - momentum) * loss / |gradient|^2, from running means of both.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

MEASURED_EVERY = 4  # steps; a measurement waits for the device
_DECAY = 0.75  # of the running sums, at each measurement


class GradientNoise(NamedTuple):
    """Running sums of a site's loss, and of the squared norm of the gradient that SGD gets."""

    loss: float = 0.0
    squared_norm: float = 0.0

    def after(self, loss: float, squared_norm: float) -> GradientNoise:
        """Return the sums with one more measurement, unless that is not finite."""
        if not math.isfinite(loss + squared_norm):
            return self
        return GradientNoise(_DECAY * self.loss + loss, _DECAY * self.squared_norm + squared_norm)

    def limit(self, group: Mapping[str, Any]) -> float:
        """Return a parameter group's noise limit; 0 without a gradient and a positive loss."""
        if not is_of_sgd(group):
            return math.inf
        if self.loss <= 0 or not self.squared_norm:
            return 0.0
        momentum = float(group.get("momentum", 0))
        return (1 - momentum) * self.loss / self.squared_norm


def is_of_sgd(group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group's steps may grow with its gradients.

    Adaptive optimizers divide by the gradients' size, with an `eps`, or take signs, as Lion does.
    """
    return not any(name in group for name in ("eps", "betas"))


def is_of_adagrad(group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group has the settings of Adagrad, or of its variant Adadelta."""
    is_of_adadelta = "rho" in group and "betas" not in group
    return "eps" in group and ("lr_decay" in group or is_of_adadelta)
