"""Lets a learning-rate schedule that was written for one machine end together with the run.

Sites that divide the data finish an epoch in fewer steps than the standalone program. So the run's
step is converted to the step at which that program would have seen as many examples.
"""

from dataclasses import dataclass
from fractions import Fraction

from gossamer.runtime.order.division import Batching


@dataclass(frozen=True)
class ScheduleClock:
    """Converts a run's steps to those of the standalone program, which trains on all the data.

    Args:
        epoch_steps: the standalone program's steps in an epoch; a fraction if its last gradient
            accumulation is incomplete.
        size: the examples in one of these steps.
        calls: the scheduler steps for each of the program's calls, under Accelerate's wrapper.
    """

    batching: Batching
    epoch_steps: Fraction
    size: int
    calls: int = 1

    def step_at(self, run_step: int) -> int:
        """Return the standalone program's step at the point in the data of step `run_step`."""
        batching, size = self.batching, Fraction(self.size)
        if abs(batching.examples / size - self.epoch_steps) >= 1:  # as when a site has its own data
            size = batching.examples / self.epoch_steps
        epoch, steps = divmod(run_step, batching.epoch_steps)
        within = min(steps * sum(batching.sizes) / size, max(Fraction(0), self.epoch_steps - 1))
        return int(epoch * self.epoch_steps + within)

    def state(self) -> dict[str, float]:
        """Return the values in which two sites' step conversions may differ, as JSON data."""
        return {"epoch_steps": float(self.epoch_steps), "calls": self.calls}
