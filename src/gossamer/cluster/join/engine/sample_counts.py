"""Counts the samples of steps whose number is on a device, such as the sum of a mask."""

from __future__ import annotations

from collections import deque
from typing import Any

import torch
from torch import Tensor

from gossamer.errors import ConfigError
from gossamer.utils.streams import mark_queued, queue_copy


class SampleCounts:
    """Takes the newest number that has arrived for one that has not, and makes up for that later.

    Reading a step's own number would wait for all of the step.
    """

    def __init__(self) -> None:
        self._under_way = deque[tuple[Tensor, Any, int]]()  # with its event, and what stood for it
        self._newest: int | None = None
        self._owed = 0

    def count(self, given: Tensor | int) -> int:
        """Return the samples to count for a step. Raises `ConfigError` for a negative number."""
        if not isinstance(given, Tensor) or not given.is_cuda:
            return int(given)
        copy = queue_copy(given.detach(), torch.device("cpu"))
        guess = self._newest or 0
        self._under_way.append((copy, mark_queued(given.device), guess))
        # A merge would give no weight to steps without samples.
        return guess + self.correction(max(0, guess - 1), waits=self._newest is None)

    def correction(self, spare: int, *, waits: bool) -> int:
        """Return what to add to the counts so far; it takes away at most `spare`."""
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
