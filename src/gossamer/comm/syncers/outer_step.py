"""No one outer optimizer suits frequent, rare and last merges, so a syncer chooses its step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.syncers.messages import WHOLE_RUN
from gossamer.outer.fused import fused_add_
from gossamer.outer.nesterov import nesterov_step_on_
from gossamer.outer.rule import OuterValues
from gossamer.training.layout import blocks_of, pieces_in
from gossamer.utils.tensors import as_one_call

_TREND_SHARE = 0.15  # of the run, that the trend remembers
_FREQUENT_STEPS, _RARE_STEPS = 15, 30


class MergeKind(IntEnum):
    """The occasion of a merge. Momentum suits only the usual interval, so the others average."""

    USUAL = 0
    LAST = 1  # of a learner that ends
    OVERDUE = 2  # after an outage; the momentum is out of date, and is cleared


class Occasion(NamedTuple):
    """A merge's `MergeKind`, the most steps of a learner in it, and the run's progress."""

    kind: int = 0
    steps: int = 0
    progress: int = 0


@dataclass
class OuterStep:
    """Takes the step of the merge under way, on slices of the vectors.

    Frequent merges arrive late by most of their interval, and Nesterov's momentum then overshoots.
    They add the *trend* instead, a slow EMA of the pseudo-gradient per step, and ever more of it as
    the run goes on. With h steps in a merge, at step t of n:

        v <- v + (1 - exp(-h / (0.15 n))) (Delta / h - v);   Theta <- Theta - lr (Delta + h v t / n)

    Where a slow link makes h long, the three coefficients pass into those of Nesterov's step.

    Args:
        run_steps: n; None unless merges are frequent.
        rare: the values of that step.
        portable: see `nesterov_step_`.
    """

    weights: Tensor
    momentum: Tensor
    values: OuterValues
    run_steps: int | None
    rare: OuterValues
    portable: bool
    occasion: Occasion = field(default_factory=Occasion)

    def __call__(self, slices: Sequence[slice], delta: Tensor) -> None:
        if self.weights.is_meta:
            return
        if self.occasion.kind != MergeKind.USUAL:
            self._average(slices, delta)
        elif self.run_steps is not None:
            self._follow_trend(slices, delta, self.run_steps)
        else:
            learning_rate, momentum = self.values
            vectors = self.weights, self.momentum, slices, delta
            nesterov_step_on_(
                *vectors, learning_rate=learning_rate, momentum=momentum, portable=self.portable
            )

    def _average(self, slices: Sequence[slice], delta: Tensor) -> None:
        for piece, part in pieces_in(slices, delta):
            self.weights[piece].sub_(part)
            if self.occasion.kind == MergeKind.OVERDUE:
                self.momentum[piece].zero_()

    @as_one_call
    def _follow_trend(self, slices: Sequence[slice], delta: Tensor, run_steps: int) -> None:
        steps, (rare_rate, momentum) = max(1, self.occasion.steps), self.rare
        progress = min(1.0, self.occasion.progress / WHOLE_RUN)
        frequent = 1.0, -math.expm1(-steps / (_TREND_SHARE * run_steps)), progress
        nesterov = rare_rate, 1 - momentum, momentum / (1 - momentum)
        share = min(1.0, max(0.0, (steps - _FREQUENT_STEPS) / (_RARE_STEPS - _FREQUENT_STEPS)))
        rate, new, gain = (a + share * (b - a) for a, b in zip(frequent, nesterov, strict=True))
        rate, ahead = rate * self.values.outer_learning_rate, steps * gain
        for piece, part in pieces_in(slices, delta):
            for weights, trend, block in blocks_of(self.weights[piece], self.momentum[piece], part):
                fused_add_(trend.mul_(1 - new), block, new / steps)
                fused_add_(weights, block, -rate)
                fused_add_(weights, trend, -rate * ahead)
