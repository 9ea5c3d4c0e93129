"""Learning-rate scaling, which makes up for what a run takes from its program's optimizer steps.

A run gets through the data `speedup` times as fast as its program alone, but the sites' mean moves
only about as far as one of them. If they divide the batch by d, they take d times as many steps,
each with more noise. So a group of parameters steps with

    min(speedup / sqrt(d) * rate, headroom * highest rate so far)
    headroom = max(1, safe rate / peak rate)

The *safe rate* is that of `gossamer.training.scaling.rate_limits`. A group at that rate or above
has no headroom. It gets a factor only with `always`: the formula then delays its decay.

An optimizer without a safe rate keeps the program's rate if the run keeps the program's batch. But
SGD takes longer steps on noisier gradients, so a tuned SGD can diverge with a smaller batch. Its
rate is lowered to the *noise limit* of `gossamer.training.scaling.rate_limits`, by at most sqrt(d).
Adagrad and Adadelta divide by the noise, so they need sqrt(d) times the rate for the same steps.

Where rare merges have outer momentum, the result is multiplied by the *inner share* of
`gossamer.decoupled.merging.outer_step`, but not taken below the safe rate.
`benchmarks/same_model/slow_links.py` measures the resulting losses.
"""

import math
from dataclasses import dataclass

from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class ScalingRule:
    """A method's choice of learning-rate scaling.

    Args:
        always: scale also rates without headroom, as they fall.
    """

    is_on: bool = False
    always: bool = False


@dataclass(frozen=True, kw_only=True)
class Scaling:
    """The learning-rate scaling of one step; see the module's formula, and `StepPlan`."""

    speedup: float = 1.0
    batch_divisor: float = 1.0
    always: bool = False
    inner_share: float = 1.0

    @property
    def is_neutral(self) -> bool:
        """True if all learning rates stay as the program has them."""
        return self.speedup <= 1 and self.batch_divisor == 1

    @property
    def factor_max(self) -> float:
        """The most by which a learning rate is multiplied."""
        return max(1.0, self.speedup / math.sqrt(self.batch_divisor))

    def rate[Rate: (float, Tensor)](
        self,
        rate: Rate,
        highest: Rate,
        *,
        peak: float,
        safe: float,
        noise_limit: float = 0.0,
        is_adagrad: bool = False,
    ) -> Rate:
        """Return the rate to step with. Tensors are not read, as that would wait for their device.

        Args:
            highest: the program's highest rate so far, with this one.
            peak: the highest that it has declared; it may go beyond that. 0: `highest` counts.
            safe: the group's safe rate; 0 if its optimizer has none.
            noise_limit: counts without a safe rate; 0 if it is unknown.
            is_adagrad: see `is_of_adagrad`.
        """
        if not safe:
            for_whole_batch = self._raised(rate, highest, self.speedup, peak=peak, safe=safe)
            if self.batch_divisor == 1:
                return self.inner_share * for_whole_batch
            lowest = for_whole_batch / math.sqrt(self.batch_divisor)
            step_ratio = self.speedup / self.batch_divisor
            as_alone = self._raised(rate, highest, step_ratio, peak=peak, safe=safe)
            if is_adagrad:
                return self.inner_share * as_alone * math.sqrt(self.batch_divisor)
            return self.inner_share * _at_least(_at_most(as_alone, noise_limit), lowest)
        raised = self._raised(rate, highest, self.factor_max, peak=peak, safe=safe)
        if self.inner_share == 1:
            return raised
        return _at_least(self.inner_share * raised, _at_most(raised, safe))

    def _raised[Rate: (float, Tensor)](
        self, rate: Rate, highest: Rate, factor: float, *, peak: float, safe: float
    ) -> Rate:
        increase = rate * max(0.0, factor - 1)
        if not self.always:
            increase = _only_if(increase, peak < safe and highest < safe)
        if peak:
            cap = _at_least(highest, _at_most(highest * (safe / peak), safe))
        else:
            cap = _at_least(highest, safe)
        return _at_most(rate + increase, cap)

    def outer_gain_max(self, factor: float, *, peak: float, safe: float) -> float:
        """Return the most by which the outer step may multiply inner steps that have this factor.

        With a raised peak, as in fine-tuning, both together stay within `factor_max`.
        """
        if self.is_neutral or peak >= safe:
            return math.inf
        return max(1.0, self.factor_max / factor)

    def may_lower(self, *, safe: float, noise_limit: float) -> bool:
        """Return whether a group's learning rate may be lowered for the smaller batch."""
        return not safe and self.batch_divisor > 1 and noise_limit < math.inf

    def describe(
        self, *, peak: float | None, safe: float, noise_limit: float = 0.0, is_adagrad: bool = False
    ) -> str:
        """Return the scaling of a group in words.

        Args:
            peak: the schedule's. None without a scheduler, as the loop may then set any rate.
        """
        most = self.factor_max
        as_it_decays = f"up to x{most:.3g} as the rate decays"
        if self.may_lower(safe=safe, noise_limit=noise_limit):
            how = f"down to x{1 / math.sqrt(self.batch_divisor):.3g} for the smaller batch's noise"
            if self.always:
                how += f", and {as_it_decays}"
        elif is_adagrad and self.batch_divisor > 1:
            how = f"x{math.sqrt(self.batch_divisor):.3g} for the smaller batch's noise"
        elif peak is None and safe:
            how = f"up to x{most:.3g} below lr={safe:g}"
            if self.always:
                how += ", or as the rate decays"
        elif peak is not None and peak < safe:
            at_peak = min(most, safe / peak) if peak else most
            how = f"x{at_peak:.3g}"
            if at_peak < 0.99 * most:
                how += f" at the peak, and {as_it_decays}"
        elif self.always:
            how = as_it_decays
        else:
            scope = f"applies only below lr={safe:g} for" if safe else "does not apply to"
            return f"no learning-rate scaling, which {scope} this model and optimizer"
        return f"learning-rate scaling: {how} (method.step_factor=off disables it)"


def _only_if[Rate: (float, Tensor)](value: Rate, condition: Tensor | bool) -> Rate:
    """Return `value` or 0; a condition in a tensor is not read."""
    if isinstance(value, Tensor):
        return value * condition
    return value if condition else 0.0


def _at_most[Rate: (float, Tensor)](value: Rate, bound: Rate | float) -> Rate:
    return value.clamp_max(bound) if isinstance(value, Tensor) else min(value, bound)


def _at_least[Rate: (float, Tensor)](value: Rate, bound: Rate | float) -> Rate:
    return value.clamp_min(bound) if isinstance(value, Tensor) else max(value, bound)
