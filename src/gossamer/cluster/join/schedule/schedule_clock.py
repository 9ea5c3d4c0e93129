"""Converts the run's step to the step that a program has alone, after as many examples."""

from __future__ import annotations

from dataclasses import dataclass
from fractions import Fraction

from gossamer.order.division import Batching


@dataclass(frozen=True)
class ScheduleClock:
    """The steps of a program alone, beside those of its run.

    Args:
        epoch_steps: of the program alone; a fraction if its last accumulation is incomplete.
        size: examples in one of these steps.
        calls: of a scheduler for each of the program's, by Accelerate's wrapper.
    """

    batching: Batching
    epoch_steps: Fraction
    size: int
    calls: int = 1

    def step_at(self, run_step: int) -> int:
        """Return the program's step at the point of the data where a step of the run begins."""
        batching, size = self.batching, Fraction(self.size)
        if abs(batching.examples / size - self.epoch_steps) >= 1:  # as with data of its own
            size = batching.examples / self.epoch_steps
        epoch, steps = divmod(run_step, batching.epoch_steps)
        within = min(steps * sum(batching.sizes) / size, max(Fraction(0), self.epoch_steps - 1))
        return int(epoch * self.epoch_steps + within)

    def state(self) -> dict[str, float]:
        """Return what tells the clocks of two sites apart, as JSON."""
        return {"epoch_steps": float(self.epoch_steps), "calls": self.calls}
