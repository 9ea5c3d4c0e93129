"""Follows each step's sample count and learning rate without a host sync.

Either may be a tensor on a GPU: a count as the sum of an attention mask, and a rate because CUDA
graphs and compiled optimizers need that. It is copied to the host asynchronously, and an estimate
stands in for it until it arrives.
"""

from collections import deque
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.core.tensors.streams import mark_queued, queue_copy
from gossamer.errors import ConfigError
from gossamer.training.replica import Replica


class SampleCounts:
    """Counts samples per step without waiting for counts that are still on the GPU.

    The newest count that has reached the host stands in for a pending one, and the error is
    corrected in later steps. Reading a step's own count would wait for all of the step's kernels.
    """

    def __init__(self) -> None:
        # Each pending copy, with its CUDA event and the estimate that was counted for it.
        self._under_way = deque[tuple[Tensor, Any, int]]()
        self._newest: int | None = None
        self._owed = 0

    def count(self, given: Tensor | int) -> int:
        """Return a step's sample count, or an estimate if `given` is a CUDA tensor.

        Raises `ConfigError` when a count from the GPU turns out to be negative.
        """
        if not isinstance(given, Tensor) or not given.is_cuda:
            return int(given)
        copy = queue_copy(given.detach(), torch.device("cpu"))
        guess = self._newest or 0
        self._under_way.append((copy, mark_queued(given.device), guess))
        # A merge would give no weight to steps without samples.
        return guess + self.correction(max(0, guess - 1), waits=self._newest is None)

    def correction(self, spare: int, *, waits: bool) -> int:
        """Return the samples to add so that earlier estimates match the counts that have arrived.

        The result is at least `-spare`; the rest is carried over. With `waits`, all pending counts
        are awaited first.
        """
        if waits and self._under_way:
            self._under_way[-1][1].synchronize()
        while self._under_way and (waits or self._under_way[0][1].query()):
            copy, _, guess = self._under_way.popleft()
            self._newest = int(copy)
            if self._newest < 0:
                raise ConfigError(f"run.step: `num_samples` must be 0 or more; got {self._newest}")
            self._owed += self._newest - guess
        paid = max(self._owed, -spare)
        self._owed -= paid
        return paid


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
