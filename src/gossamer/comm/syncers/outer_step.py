"""The syncer's outer optimizers, which choose an update rule for each merge.

Frequent merges are plain averages, and rare ones use Nesterov momentum. A worker's last merge, and
one after an outage, is always a plain average.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from torch import Tensor

from gossamer.outer.fused import fused_add_
from gossamer.outer.interval_rule import IntervalRule
from gossamer.outer.nesterov import nesterov_step_on_
from gossamer.outer.rule import OuterValues
from gossamer.outer.zero_pages import clear
from gossamer.training.layout import blocks_of, pieces_in
from gossamer.utils.profiling import profiled
from gossamer.utils.tensors import as_one_call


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

    @property
    def gain_max(self) -> float:
        """The limit on the amplification as a multiple, from 1 to infinity."""
        return max(1.0, (self.gain_percent_max or math.inf) / 100)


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
class OuterStep(ABC):
    """An outer optimizer: applies a merged pseudo-gradient to slices of the global weights.

    A step's *gain* is how many times it applies a steady pseudo-gradient. A step whose gain is
    above the occasion's limit is blended with plain averaging.
    """

    weights: Tensor
    momentum: Tensor
    values: OuterValues
    occasion: Occasion = field(default_factory=Occasion)

    def __call__(self, slices: Sequence[slice], delta: Tensor) -> None:
        if not self.weights.is_meta:
            self.clear_if_stale(slices)
            self._apply(slices, delta)

    def coefficients(self) -> Coefficients:
        """Return the step for the present occasion."""
        if self.occasion.kind != MergeKind.USUAL:
            return Coefficients()
        return self._usual_coefficients()

    @abstractmethod
    def _usual_coefficients(self) -> Coefficients:
        """Return the step of a merge that is neither overdue nor a learner's last."""

    def extrapolation_max(self) -> float:
        """Return the limit on a partial merge's `gossamer.comm.syncers.extrapolation`."""
        return 1.0

    def clear_if_stale(self, slices: Sequence[slice]) -> None:
        """Clear the momentum of these slices if it is out of date; this belongs to each step."""
        if self.occasion.kind == MergeKind.OVERDUE:
            clear(self.momentum, slices)

    def _apply(self, slices: Sequence[slice], delta: Tensor) -> None:
        self._step(slices, delta, self.coefficients())

    def _allowed_share(self, gain: float) -> float:
        """Return the weight, from 0 to 1, of the momentum step in a blend with plain averaging.

        The step amplifies the pseudo-gradient by `gain`; the blend stays within the merge's limit.
        """
        gain_max = self.occasion.gain_max
        return 1.0 if gain <= gain_max else (gain_max - 1) / (gain - 1)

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


@dataclass(kw_only=True)
class FixedOuterStep(OuterStep):
    """Nesterov's step with the run's `values`, for one merge in a round.

    Args:
        portable: see `nesterov_step_`.
    """

    portable: bool = False

    def _usual_coefficients(self) -> Coefficients:
        rate, momentum = self.values
        share = self._allowed_share(self.values.effective_rate)
        blended_rate = rate if share == 1 else 1 + share * (rate - 1)
        return Coefficients(blended_rate, momentum, 1.0, share * rate * momentum)

    def _apply(self, slices: Sequence[slice], delta: Tensor) -> None:
        is_usual = self.occasion.kind == MergeKind.USUAL
        if not is_usual or self._allowed_share(self.values.effective_rate) < 1:
            super()._apply(slices, delta)
            return
        # Without FMA, stored runs have other bits than `_step` gives.
        rate, momentum = self.values
        vectors = self.weights, self.momentum, slices, delta
        nesterov_step_on_(*vectors, learning_rate=rate, momentum=momentum, portable=self.portable)


@dataclass(kw_only=True)
class IntervalOuterStep(OuterStep):
    """Nesterov's step with the values that `rule` gives for each merge's steps.

    Intervals vary, so v is a mean of the pseudo-gradient per inner step. Plain averages leave it
    at zero, where it takes no memory.
    """

    rule: IntervalRule
    _cleared: set[int] = field(default_factory=set, init=False)  # fragments, by their first value

    def _usual_coefficients(self) -> Coefficients:
        steps = max(1, self.occasion.steps)
        plain = self.values.outer_learning_rate
        values = self.rule.outer_values(steps)
        rate, momentum = values
        if not momentum:
            return Coefficients(plain)
        share = self._allowed_share(values.effective_rate)
        if self.occasion.rate_percent is not None and not self.rule.lowers_inner_rate:
            # On steps of full length, momentum would keep a decaying run from settling.
            share = min(share, self.occasion.rate_percent / 100)
        return Coefficients(
            rate=plain * (1 + share * (rate - 1)),
            decay=momentum,
            intake=(1 - momentum) / steps,
            momentum_rate=plain * share * values.effective_rate * momentum * steps,
        )

    def extrapolation_max(self) -> float:
        """Return the multiple that undoes the lower inner rate, within the limit on the gain."""
        occasion = self.occasion
        if occasion.kind != MergeKind.USUAL:
            return 1.0
        gain = self.rule.outer_values(occasion.steps).effective_rate
        spare_gain = max(0.0, occasion.gain_max - gain)
        return min(1 / self.rule.inner_share(occasion.steps), 1 + spare_gain)

    def clear_if_stale(self, slices: Sequence[slice]) -> None:
        """Clear it also when merges become frequent, as they do not keep it up to date."""
        fragment = slices[0].start
        if self.coefficients().uses_momentum:
            self._cleared.discard(fragment)
        elif self.occasion.kind != MergeKind.LAST and fragment not in self._cleared:
            clear(self.momentum, slices)
            self._cleared.add(fragment)
