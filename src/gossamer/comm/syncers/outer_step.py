"""No single outer optimizer suits all merges, so the syncer chooses the update rule for each.

Frequent merges are plain averages, and rare ones use Nesterov momentum. A worker's last merge, and
one after an outage, is always a plain average.
"""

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
from gossamer.utils.profiling import profiled
from gossamer.utils.tensors import as_one_call

_MEMORY_SHARE = 0.15  # of the run, that the momentum of frequent merges remembers
_FREQUENT_BATCHES = 15  # of the program, in a merge that is still a plain average
_RARE_BATCHES = 30  # in one that takes Nesterov's step


class MergeKind(IntEnum):
    """The kind of a merge: usual, a worker's last, or overdue. Only usual merges use momentum."""

    USUAL = 0
    LAST = 1  # of a learner that ends
    OVERDUE = 2  # after an outage; the momentum is out of date, and is cleared


class Occasion(NamedTuple):
    """The facts about a merge from which the outer optimizer chooses its update rule.

    Args:
        kind: a `MergeKind`.
        steps: the most steps of a learner in the merge.
        progress: of the run, from 0 to `WHOLE_RUN`.
        rate_percent: the inner learning rate in percent of its peak; None in runs before 0.7.0.
        gain_percent_max: the limit on the outer step's amplification, in percent: the part of the
            throughput ratio that learning-rate scaling leaves. None: no limit.
    """

    kind: int = 0
    steps: int = 0
    progress: int = 0
    rate_percent: int | None = None
    gain_percent_max: int | None = None


class Coefficients(NamedTuple):
    """One outer step, with the momentum v; by default the plain average.

    v <- decay v + intake Delta
    Theta <- Theta - rate Delta - momentum_rate v
    """

    rate: float = 1.0
    decay: float = 1.0
    intake: float = 0.0
    momentum_rate: float = 0.0

    @property
    def uses_momentum(self) -> bool:
        """Return whether the step reads or changes v."""
        return self != Coefficients(self.rate)


@dataclass
class OuterStep:
    """The outer optimizer: applies a merged pseudo-gradient to slices of the global weights.

    Frequent merges arrive late by most of their interval, and any momentum then overshoots, or
    moves weights that the program no longer trains. So they only keep v up to date, as a slow EMA
    of the pseudo-gradient per step. With h steps in a merge, at step t of n, and at a share r of
    the peak learning rate:

        v <- v + (1 - exp(-h / (0.15 n))) (Delta / h - v)
        Theta <- Theta - lr (Delta + trend r h v t / n)

    Where a slow link makes h long, the coefficients pass into those of Nesterov's step. A step's
    *gain* is how many times it applies a steady pseudo-gradient. A step whose gain is above the
    occasion's limit is blended with plain averaging.

    Args:
        run_steps: n; None unless merges are frequent.
        rare: the values of Nesterov's step for a long h.
        portable: see `nesterov_step_`.
        trend: 0, but 1 in a run that began before 0.8.0.
        batch_divisor: the steps that a learner takes on one batch of its program.
    """

    weights: Tensor
    momentum: Tensor
    values: OuterValues
    run_steps: int | None
    rare: OuterValues
    portable: bool
    occasion: Occasion = field(default_factory=Occasion)
    trend: float = 0.0
    batch_divisor: int = 1

    def __call__(self, slices: Sequence[slice], delta: Tensor) -> None:
        if self.weights.is_meta:
            return
        rate, momentum = self.values
        is_usual = self.occasion.kind == MergeKind.USUAL
        is_nesterov = is_usual and self.run_steps is None
        self.clear_if_overdue(slices)
        if not is_nesterov or self._allowed_share(self.values.effective_rate) < 1:
            self._step(slices, delta, self.coefficients())
        else:  # without FMA, stored runs have other bits than `_step` gives
            vectors = self.weights, self.momentum, slices, delta
            nesterov_step_on_(
                *vectors, learning_rate=rate, momentum=momentum, portable=self.portable
            )

    def coefficients(self) -> Coefficients:
        """Return the step for the present occasion."""
        if self.occasion.kind != MergeKind.USUAL:
            return Coefficients()
        if self.run_steps is not None:
            return self._by_interval(self.run_steps)
        rate, momentum = self.values
        share = self._allowed_share(self.values.effective_rate)
        blended_rate = rate if share == 1 else 1 + share * (rate - 1)
        return Coefficients(blended_rate, momentum, 1.0, share * rate * momentum)

    def clear_if_overdue(self, slices: Sequence[slice]) -> None:
        """Clear the momentum of these slices if it is out of date; this belongs to each step."""
        if self.occasion.kind == MergeKind.OVERDUE:
            for piece in slices:
                self.momentum[piece].zero_()

    def _allowed_share(self, gain: float) -> float:
        """Return the weight, from 0 to 1, of the momentum step in a blend with plain averaging.

        The step amplifies the pseudo-gradient by `gain`; the blend stays within the merge's limit.
        """
        gain_max = max(1.0, (self.occasion.gain_percent_max or math.inf) / 100)
        return 1.0 if gain <= gain_max else (gain_max - 1) / (gain - 1)

    def _by_interval(self, run_steps: int) -> Coefficients:
        """Return a step between that of frequent merges and Nesterov's, by the merge's length."""
        occasion = self.occasion
        steps = max(1, occasion.steps)
        progress = min(1.0, occasion.progress / WHOLE_RUN)
        batches = steps / self.batch_divisor
        rarity = (batches - _FREQUENT_BATCHES) / (_RARE_BATCHES - _FREQUENT_BATCHES)
        rarity = min(1.0, max(0.0, rarity))

        def between(frequent: float, rare: float) -> float:
            return frequent + rarity * (rare - frequent)

        momentum = self.rare.outer_momentum
        rate = between(1.0, self.rare.outer_learning_rate)
        intake = between(-math.expm1(-steps / (_MEMORY_SHARE * run_steps)), 1 - momentum)
        momentum_weight = between(self.trend * progress, momentum / (1 - momentum))
        share = self._allowed_share(rate * (1 + momentum_weight))
        if occasion.rate_percent is not None:
            share = min(share, occasion.rate_percent / 100)
        plain = self.values.outer_learning_rate
        rate *= share * plain
        return Coefficients(
            rate=rate + (1 - share) * plain,
            decay=1 - intake,
            intake=intake / steps,
            momentum_rate=rate * (steps * momentum_weight),
        )

    @as_one_call
    @profiled("outer_step")
    def _step(self, slices: Sequence[slice], delta: Tensor, step: Coefficients) -> None:
        """Update weights and momentum in place, with the bits of `gossamer.codec.loops.merge`."""
        for piece, part in pieces_in(slices, delta):
            for weights, v, block in blocks_of(self.weights[piece], self.momentum[piece], part):
                fused_add_(weights, block, -step.rate)
                if step.uses_momentum:
                    fused_add_(v.mul_(step.decay), block, step.intake)
                    fused_add_(weights, v, -step.momentum_rate)
