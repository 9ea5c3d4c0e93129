"""The training loss of a worker's newest steps, for its progress lines and its status."""

import math
from collections import deque

STEPS_LEAST = 10  # the mean of fewer would jump with their batches


class RecentLoss:
    """Keeps the fewest of the newest sums of losses that cover `STEPS_LEAST` steps."""

    def __init__(self) -> None:
        self._sums: deque[tuple[float, int]] = deque()
        self._num_steps = 0

    def add(self, total: float, num_steps: int) -> None:
        """Take the sum of some steps' losses."""
        if not num_steps:
            return
        self._sums.append((total, num_steps))
        self._num_steps += num_steps
        while self._num_steps - self._sums[0][1] >= STEPS_LEAST:
            _, dropped_steps = self._sums.popleft()
            self._num_steps -= dropped_steps

    def mean(self) -> float | None:
        """Return the mean loss; None if there is none, or if it is not finite."""
        if not self._num_steps:
            return None
        mean = sum(total for total, _ in self._sums) / self._num_steps
        return mean if math.isfinite(mean) else None
