"""The outer step of `merge_every = "auto"` up to 0.8.0, which stored runs and tapes keep."""

import math
from dataclasses import dataclass

from gossamer.merging.outer_step import (
    WHOLE_RUN,
    Coefficients,
    MergeKind,
    Occasion,
    OuterStep,
    plain_average,
    rarity,
)
from gossamer.outer.rule import OuterValues

_MEMORY_SHARE = 0.15  # of the run, that the momentum of frequent merges remembers


@dataclass(frozen=True, kw_only=True)
class FormerRule:
    """A rule whose frequent merges keep v up to date, as a slow EMA of the change per step.

    With h steps in a merge, at step t of n, and at a share r of the peak learning rate:

        v <- v + (1 - exp(-h / (0.15 n))) (Delta / h - v)
        Theta <- Theta - lr (Delta + trend r h v t / n)

    Where h is long in the program's batches, the coefficients pass into those of Nesterov's step.

    Args:
        run_steps: n.
        rare: the values of Nesterov's step for a long h.
        trend: 0, but 1 in a run that began before 0.8.0.
        batch_divisor: the steps that a learner takes on one batch of its program.
        rate: lr.
    """

    run_steps: int
    rare: OuterValues
    trend: float = 0.0
    batch_divisor: int = 1
    rate: float = 1.0

    def step(self, occasion: Occasion) -> OuterStep:
        if occasion.kind != MergeKind.USUAL:
            return plain_average(occasion)
        steps = max(1, occasion.steps)
        progress = min(1.0, occasion.progress / WHOLE_RUN)
        rare_share = rarity(steps / self.batch_divisor)

        def between(frequent: float, rare: float) -> float:
            return frequent + rare_share * (rare - frequent)

        momentum = self.rare.outer_momentum
        rate = between(1.0, self.rare.outer_learning_rate)
        intake = between(-math.expm1(-steps / (_MEMORY_SHARE * self.run_steps)), 1 - momentum)
        momentum_weight = between(self.trend * progress, momentum / (1 - momentum))
        share = occasion.allowed_share(rate * (1 + momentum_weight))
        if occasion.rate_percent is not None:
            share = min(share, occasion.rate_percent / 100)
        rate *= share * self.rate
        coefficients = Coefficients(
            rate=rate + (1 - share) * self.rate,
            decay=1 - intake,
            intake=intake / steps,
            momentum_rate=rate * (steps * momentum_weight),
        )
        return OuterStep(coefficients)
