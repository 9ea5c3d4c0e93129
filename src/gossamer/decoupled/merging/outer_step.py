"""The outer step: how far the global weights follow the mean of the answers.

A rule turns a merge's `Occasion` into an `OuterStep`. Dense merges, partial merges and the compiled
kernels all apply that step's `Coefficients`, so the default's step is `IntervalRule.step` alone.

Frequent merges arrive late by most of their interval. Any momentum then overshoots, harms a GAN, or
moves weights that the program no longer trains, so they are plain averages. In a long interval the
noisy steps of a divided batch drift apart, and their mean moves less far than each of them;
Nesterov's momentum makes up for that. Whole batches get momentum only from `merge_momentum`.
Momentum needs a lower rate, as in DiLoCo's 0.7. Divided batches get it in their inner steps, unless
learning-rate scaling is off; otherwise the outer step has it.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import NamedTuple, Protocol

from torch import Tensor

from gossamer.core.tensors.profiling import profiled
from gossamer.core.tensors.values import as_one_call
from gossamer.outer.fused import fused_add_
from gossamer.outer.nesterov import nesterov_step_on_
from gossamer.outer.rule import MOMENTUM_MAX, OuterValues, outer_rule, rate_for_momentum
from gossamer.outer.zero_pages import clear
from gossamer.training.layout import blocks_of, pieces_in

WHOLE_RUN = 1_000_000
"""The progress at the end of a run, which is counted in millionths."""

_RARE_STEPS = 30  # the interval for which `outer_rule` chooses the momentum
_SYNCED_RARE_STEPS = 24  # from which a syncer's merge has the whole momentum: a long run's interval
_NOISY_RARE_STEPS = 12  # likewise with a small part of a batch, whose steps drift sooner
_NOISY_DIVISOR = 4  # with half a batch, momentum at 12 steps ends worse than plain averages
_DIVIDED_MOMENTUM = 0.5  # the most for a divided batch, unless the run is long


class MergeKind(IntEnum):
    """The kind of a merge. Only usual merges use momentum; see `last_merge` for the others."""

    USUAL = 0
    LAST = 1  # of a learner that ends
    OVERDUE = 2  # after an outage; the momentum is out of date, and is cleared


class Occasion(NamedTuple):
    """The facts about a merge from which a rule chooses its outer step.

    Args:
        kind: a `MergeKind`.
        steps: the most steps of a learner in the merge; in a partial merge, those of a sweep.
        progress: of the run, from 0 to `WHOLE_RUN`.
        rate_percent: the inner learning rate in percent of its peak; None if it is not reported.
        gain_percent_max: the limit on the step's gain, in percent: the part of the throughput ratio
            that learning-rate scaling leaves. None: no limit.
    """

    kind: int = 0
    steps: int = 0
    progress: int = 0
    rate_percent: int | None = None
    gain_percent_max: int | None = None

    @property
    def gain_max(self) -> float:
        """The limit on the *gain*, which is how many times a steady Delta is applied in all."""
        return max(1.0, (self.gain_percent_max or math.inf) / 100)

    def allowed_share(self, gain: float) -> float:
        """Return the weight of a step of this gain, in a blend with the plain average."""
        return 1.0 if gain <= self.gain_max else (self.gain_max - 1) / (gain - 1)


class Coefficients(NamedTuple):
    """A step along the mean Delta of the answers, with the momentum v; by default the average.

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


@dataclass(frozen=True)
class OuterStep:
    """One merge's outer step; by default the plain average.

    Args:
        coefficients: for all values of a dense merge, and the slices of a partial one.
        clears_momentum: v is out of date, and becomes zero.
        plain_rate: for a partial merge's factors and thin tensors, which get no momentum.
        nesterov: the same step as `coefficients`, which has DiLoCo's bits, without FMA.
    """

    coefficients: Coefficients = field(default_factory=Coefficients)
    clears_momentum: bool = False
    plain_rate: float = 1.0
    nesterov: OuterValues | None = None


class OuterRule(Protocol):
    """A run's outer optimizer."""

    def step(self, occasion: Occasion) -> OuterStep:
        """Return the outer step of a merge."""


def plain_average(occasion: Occasion) -> OuterStep:
    """Return the step of a last or overdue merge, which all rules share."""
    return OuterStep(clears_momentum=occasion.kind == MergeKind.OVERDUE)


# ---------------------------------------------------------------------------------------- the rules


@dataclass(frozen=True)
class IntervalRule:
    """The default's rule: Nesterov's step, with a momentum that grows with the merge's steps.

    Args:
        momentum: that of rare merges.
        lowers_inner_rate: the inner steps get the momentum's lower rate, and not the outer step.
        rare_steps: see `rarity`.
        rate: a factor of the whole step; an `outer_learning_rate` beside `merge_every = "auto"`.
    """

    momentum: float
    lowers_inner_rate: bool = False
    rare_steps: int = _RARE_STEPS
    rate: float = 1.0

    @classmethod
    def of_run(
        cls, num_workers: int, run_steps: int, *, share_of_long_run: float, is_divided: bool
    ) -> IntervalRule:
        """Return the rule for a run of this size.

        Args:
            share_of_long_run: the run's length over that from which it has DiLoCo's values.
            is_divided: the sites divide the batch, and scale their learning rates.
        """
        _, momentum = outer_rule(num_workers, run_steps / _RARE_STEPS, _RARE_STEPS)
        if is_divided:
            most = _DIVIDED_MOMENTUM + share_of_long_run * (MOMENTUM_MAX - _DIVIDED_MOMENTUM)
            momentum = min(momentum, round(most, 2))
        return cls(momentum, lowers_inner_rate=is_divided)

    def through_syncer(self, batch_divisor: int) -> IntervalRule:
        """Return this rule for merges through a syncer, whose updates come soon."""
        is_noisy = self.lowers_inner_rate and batch_divisor >= _NOISY_DIVISOR
        return replace(
            self,
            momentum=self.momentum if batch_divisor > 1 else 0.0,
            rare_steps=_NOISY_RARE_STEPS if is_noisy else _SYNCED_RARE_STEPS,
        )

    def step(self, occasion: Occasion) -> OuterStep:
        """Return Nesterov's step for h steps, in a blend of weight s with the plain average.

            v <- mu v + (1 - mu) Delta / h
            Theta <- Theta - (1 - s) Delta - s lr (Delta + mu h v / (1 - mu))

        Intervals vary, so v is a mean for one inner step. With a steady h this is PyTorch's step.
        """
        if occasion.kind != MergeKind.USUAL:
            return plain_average(occasion)
        steps = max(1, occasion.steps)
        values = self.outer_values(steps)
        rate, momentum = values
        if not momentum:
            return OuterStep(Coefficients(self.rate), clears_momentum=True, plain_rate=self.rate)
        gain = values.effective_rate
        share = occasion.allowed_share(gain)
        if occasion.rate_percent is not None and not self.lowers_inner_rate:
            # On steps of full length, momentum would keep a decaying run from settling.
            share = min(share, occasion.rate_percent / 100)
        coefficients = Coefficients(
            rate=self.rate * (1 + share * (rate - 1)),
            decay=momentum,
            intake=(1 - momentum) / steps,
            momentum_rate=self.rate * share * gain * momentum * steps,
        )
        return OuterStep(coefficients, plain_rate=self.rate)

    def outer_values(self, steps: float) -> OuterValues:
        """Return lr and mu for a merge of so many steps."""
        momentum = rarity(steps, self.rare_steps) * self.momentum
        if self.lowers_inner_rate:
            return OuterValues(1.0, momentum)
        return OuterValues(rate_for_momentum(momentum), momentum)

    def inner_share(self, steps: float) -> float:
        """Return the factor of the inner learning rate: 1 - 0.6 mu, and at least 0.7."""
        if not self.lowers_inner_rate:
            return 1.0
        return rate_for_momentum(self.outer_values(steps).outer_momentum)


def rarity(steps: float, rare_steps: float) -> float:
    """Return 1 for a merge of `rare_steps` or more, 0 up to half as many, and a share between."""
    frequent_steps = rare_steps / 2
    return min(1.0, max(0.0, (steps - frequent_steps) / frequent_steps))


@dataclass(frozen=True)
class FixedRule:
    """DiLoCo's rule, for one merge in a round: Nesterov's step with fixed values.

    v <- mu v + Delta
    Theta <- Theta - lr (Delta + mu v)
    """

    values: OuterValues

    def step(self, occasion: Occasion) -> OuterStep:
        """Return that step, in a blend with the plain average if its gain is over the limit."""
        if occasion.kind != MergeKind.USUAL:
            return plain_average(occasion)
        rate, momentum = self.values
        share = occasion.allowed_share(self.values.effective_rate)
        if share == 1:
            coefficients = Coefficients(rate, momentum, 1.0, rate * momentum)
            return OuterStep(coefficients, nesterov=self.values)
        blended_rate = 1 + share * (rate - 1)
        return OuterStep(Coefficients(blended_rate, momentum, 1.0, share * rate * momentum))


# ------------------------------------------------------------------------------------ taking a step


@dataclass
class OuterState:
    """The global weights Theta and the momentum v, of which a fragment is some slices.

    Args:
        portable: see `nesterov_step_`.
    """

    weights: Tensor
    momentum: Tensor
    portable: bool = False
    # The fragments whose v is known to be zero, by their first value. It then takes no memory.
    _cleared: set[int] = field(default_factory=set, init=False)

    def take(self, step: OuterStep, slices: Sequence[slice], delta: Tensor) -> None:
        """Take a dense merge's step in place."""
        if self.weights.is_meta:
            return
        self.prepare(step, slices)
        if step.nesterov is None:
            self._add(step.coefficients, slices, delta)
            return
        rate, momentum = step.nesterov
        vectors = self.weights, self.momentum, slices, delta
        nesterov_step_on_(*vectors, learning_rate=rate, momentum=momentum, portable=self.portable)

    def prepare(self, step: OuterStep, slices: Sequence[slice]) -> None:
        """Clear a fragment's momentum if the step says so; each way to take a step begins so."""
        if step.clears_momentum and slices[0].start not in self._cleared:
            clear(self.momentum, slices)
            self._cleared.add(slices[0].start)
        if step.coefficients.uses_momentum:
            self.note_momentum(slices)

    def note_momentum(self, slices: Sequence[slice]) -> None:
        """Note that a fragment's momentum is written."""
        self._cleared.discard(slices[0].start)

    @as_one_call
    @profiled("outer_step")
    def _add(self, step: Coefficients, slices: Sequence[slice], delta: Tensor) -> None:
        """Apply the coefficients, with the bits of `gossamer.comm.codec.loops.merge`."""
        for piece, part in pieces_in(slices, delta):
            for weights, v, block in blocks_of(self.weights[piece], self.momentum[piece], part):
                fused_add_(weights, block, -step.rate)
                if step.uses_momentum:
                    fused_add_(v.mul_(step.decay), block, step.intake)
                    fused_add_(weights, v, -step.momentum_rate)
