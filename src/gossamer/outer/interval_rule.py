"""The outer momentum for a merge interval that the links set, and the rate that goes with it.

Frequent merges arrive late by most of their interval. Any momentum then overshoots, harms a GAN, or
moves weights that the program no longer trains. In a long interval the sites drift apart, and their
mean moves less far than each of them; Nesterov's momentum makes up for that.

Momentum needs a lower rate, as in DiLoCo's 0.7. The noisy steps of a divided batch cause most of
the drift, so there the inner steps get the lower rate, and otherwise the outer step does.
`benchmarks/same_model/slow_links.py` has the evidence.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from gossamer.outer.rule import MOMENTUM_MAX, OuterValues, outer_rule, rate_for_momentum

_RARE_STEPS = 30  # from which a merge has the whole momentum
_EARLY_RARE_STEPS = 24  # likewise after `starting_early`: the interval of a long run
_NOISY_RARE_STEPS = 12  # and then for a small part of a batch, whose steps drift apart sooner
_NOISY_DIVISOR = 4  # with half a batch, momentum at 12 steps ends worse than plain averages
_DIVIDED_MOMENTUM = 0.5  # the most for a divided batch, unless the run is long


def rarity(steps: float, rare_steps: float = _RARE_STEPS) -> float:
    """Return 1 for a merge of `rare_steps` or more, 0 up to half as many, and a share between."""
    frequent_steps = rare_steps / 2
    return min(1.0, max(0.0, (steps - frequent_steps) / frequent_steps))


@dataclass(frozen=True)
class IntervalRule:
    """A run's momentum and rates for each merge interval; its learners and syncers share it.

    Args:
        momentum: that of rare merges.
        lowers_inner_rate: the inner steps get the momentum's lower rate, and not the outer step.
        rare_steps: see `rarity`.
    """

    momentum: float
    lowers_inner_rate: bool = False
    rare_steps: int = _RARE_STEPS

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

    def starting_early(self, batch_divisor: int) -> IntervalRule:
        """Return this rule with momentum at shorter intervals.

        That needs updates which come soon after their answers.
        """
        is_noisy = self.lowers_inner_rate and batch_divisor >= _NOISY_DIVISOR
        return replace(self, rare_steps=_NOISY_RARE_STEPS if is_noisy else _EARLY_RARE_STEPS)

    def outer_values(self, steps: float) -> OuterValues:
        """Return the values of Nesterov's step for a merge of so many steps."""
        momentum = rarity(steps, self.rare_steps) * self.momentum
        rate = 1.0 if self.lowers_inner_rate else rate_for_momentum(momentum)
        return OuterValues(rate, momentum)

    def inner_share(self, steps: float) -> float:
        """Return the factor of the inner learning rate, with so many steps between merges."""
        if not self.lowers_inner_rate:
            return 1.0
        return rate_for_momentum(self.outer_values(steps).outer_momentum)
