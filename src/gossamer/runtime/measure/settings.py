"""Settings of the measurements during a run: the recipe's `[measure]` section."""

from typing import Annotated

from pydantic import Field

from gossamer.core.checks import SAMPLES_MAX
from gossamer.core.introspection import implements
from gossamer.core.settings import Scope, Settings
from gossamer.errors import ConfigError
from gossamer.training.task import Task, Writes


class Measure(Settings):
    """Measurements during a run. They take time on this machine, but no simulated time."""

    every: Annotated[int, Scope.PROGRAMS] = Field(
        10,
        ge=0,
        description="rounds between evaluations of the averaged model; 0: only at the end, and "
        "before fine-tuning. Workers that are started one by one, or by `gm.join`, evaluate their "
        "own models",
    )
    workers: bool = Field(
        False, description="at each evaluation, also evaluate the model of every worker"
    )
    inner_consensus: bool = Field(
        False,
        description="also measure the L2 distance between the workers' parameters at the end of "
        "the inner steps",
    )

    samples: int = Field(
        0,
        ge=0,
        le=SAMPLES_MAX,
        description="number of texts that the averaged model generates at each evaluation",
    )

    def validate_for(self, task: Task) -> None:
        """Raise `ConfigError` if samples are requested from a task that generates no text."""
        if self.samples and not implements(task, Writes):
            raise ConfigError(
                f"measure.samples: {self.samples} would be ignored, as the task writes no texts "
                f"(text and causal_lm do); leave it out"
            )

    def due(self, rounds_completed: int, num_rounds: int) -> bool:
        """Return whether to measure after this many completed rounds; always after the last."""
        if rounds_completed == num_rounds:
            return True
        return self.every > 0 and rounds_completed > 0 and rounds_completed % self.every == 0
