"""A run's steps and batch, beside those of its program alone.

Sites that divide a program's data either take fewer steps than it does, or divide its batch, or
some of both. Learning-rate scaling, moving averages, the opening line and plans all read these
numbers from one `StepPlan`.
"""

from dataclasses import dataclass
from fractions import Fraction

from gossamer.training.settings import Training


@dataclass(frozen=True, kw_only=True)
class StepPlan:
    """The steps and the batch of a run whose planned sites all train, at equal speeds.

    Args:
        sites: the planned ones.
        steps: each site's; None if the program does not give the run's length.
        global_batch: the examples in one step of all sites together.
        program_batch: the examples in a step of the program alone; the largest, if sites differ.
        batch_divisor: `program_batch` divided by the largest batch of a site.
        step_ratio: the steps of the program alone for each step of the run.
        counts_examples: False if the two batch sizes are in an unknown unit.
        has_own_data: the program alone would read only its site's data.
    """

    sites: int = 1
    steps: int | None = None
    global_batch: int = 1
    program_batch: int = 1
    batch_divisor: Fraction = Fraction(1)
    step_ratio: Fraction = Fraction(1)
    counts_examples: bool = True
    has_own_data: bool = False

    @classmethod
    def of_recipe(cls, training: Training, steps: int) -> StepPlan:
        """Return the plan of a recipe, whose program alone is one worker with the largest batch."""
        sizes = training.batch_sizes or (training.batch_size,) * training.workers
        global_batch = sum(sizes) // training.batch_divisor
        step_ratio = Fraction(1)
        if training.tokens:
            step_ratio = Fraction(global_batch, training.batch_size)
        return cls(
            sites=training.workers,
            steps=steps,
            global_batch=global_batch,
            program_batch=training.batch_size,
            batch_divisor=Fraction(training.batch_divisor),
            step_ratio=step_ratio,
        )

    @property
    def batch_growth(self) -> Fraction:
        """The global batch divided by the program's."""
        return Fraction(self.global_batch, self.program_batch)

    def speedup(self, active_sites: float | None = None) -> float:
        """Return the *throughput ratio*: how many times as fast as alone the run reads its data.

        Args:
            active_sites: the present sites' throughput divided by the fastest's; None: as planned.
        """
        planned = self.step_ratio * self.batch_divisor
        if active_sites is None:
            return float(planned)
        return active_sites * float(planned / self.sites)

    def describe(self) -> str:
        """Return the steps and the batch in words, beside those of the program alone."""
        assert self.steps is not None
        program_steps = f"{round(self.steps * self.step_ratio)} steps"
        if self.has_own_data:
            program_steps = "only this site's data"
        global_batch = f"{self.global_batch}"
        program_batch = f"a batch of {self.program_batch}"
        if not self.counts_examples:
            global_batch = f"{float(self.batch_growth):.3g} times the program's"
            program_batch = "its own batch"
        sites = "1 site" if self.sites == 1 else f"{self.sites} sites"
        return (
            f"{self.steps} steps for each of {sites}, with a global batch of {global_batch} "
            f"(the program alone: {program_steps}, with {program_batch})"
        )
