"""Follows the learning rate of each step without a host sync, when it is a tensor on a GPU.

Such a rate, which CUDA graphs and compiled optimizers need, is copied to the host asynchronously.
"""

from collections import deque
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.core.streams import mark_queued, queue_copy
from gossamer.training.replica import Replica


class _Pending(NamedTuple):
    """The rate that was set after a step, which is valid once the device has passed `event`.

    Args:
        factor: by which the step has scaled its own rate.
        estimate: what the sum has for that step meanwhile.
    """

    next_rate: Tensor | float
    event: Any
    factor: float
    estimate: float


class StepRates:
    """Keeps a replica's `learning_rate` and `rate_sum`.

    The newest rate that has reached the host stands in for a pending one, until that arrives.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._pending = deque[_Pending]()

    def add(self, next_rate: Tensor | float, factor: float) -> None:
        """Count a step that has scaled its rate by `factor`, and after which `next_rate` is set."""
        replica = self._replica
        event = None
        if isinstance(next_rate, Tensor) and not next_rate.is_cpu:
            device = next_rate.device
            next_rate = queue_copy(next_rate.detach(), torch.device("cpu"))
            event = mark_queued(device)
        # A rate that is at hand needs no estimate, which would change the rounding of the sum.
        estimate = 0.0 if event is None else replica.learning_rate * factor
        replica.rate_sum += estimate
        self._pending.append(_Pending(next_rate, event, factor, estimate))
        self.correct(waits=not replica.learning_rate)

    def correct(self, *, waits: bool) -> None:
        """Replace the estimates by the rates that have arrived; with `waits`, by all."""
        replica = self._replica
        while self._pending:
            copy, event, factor, estimate = self._pending[0]
            if event is not None and not event.query():
                if not waits:
                    return
                event.synchronize()
            self._pending.popleft()
            next_rate = float(copy)
            replica.rate_sum += (replica.learning_rate or next_rate) * factor - estimate
            replica.learning_rate = next_rate
