"""Counts each step's samples without a host sync, when the count is a tensor on a GPU.

Such a count, as the sum of an attention mask, is copied to the host asynchronously. An estimate
stands in for it until it arrives.
"""

from collections import deque
from typing import Any

import torch
from torch import Tensor

from gossamer.core.streams import mark_queued, queue_copy
from gossamer.errors import ConfigError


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
