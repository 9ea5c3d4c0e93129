"""The rule of `outer = "auto"`: an outer learning rate and momentum for the size of a run.

It comes from benchmarks/outer_sweep.py, and benchmarks/outer_settings.py checks it.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

MOMENTUM_MAX = 0.9  # DiLoCo's, for long runs


class OuterValues(NamedTuple):
    """The two hyperparameters of an outer Nesterov step, named as the methods' settings are."""

    outer_learning_rate: float
    outer_momentum: float

    def __str__(self) -> str:
        return ", ".join(f"{name} = {value:g}" for name, value in self._asdict().items())

    @property
    def effective_rate(self) -> float:
        """Return how many times an outer gradient is applied in all, over the following rounds."""
        return self.outer_learning_rate / (1 - self.outer_momentum)


def outer_values_in(settings: Mapping[str, Any]) -> OuterValues | None:
    """Return the outer values among a method's settings; None if it lacks them."""
    values: list[Any] = [settings.get(name) for name in OuterValues._fields]
    return OuterValues(*values) if all(isinstance(value, float) for value in values) else None


def rate_for_momentum(momentum: float) -> float:
    """Return the outer learning rate that goes with a momentum: from 1 down to DiLoCo's 0.7."""
    return round(max(0.7, 1 - 0.6 * momentum), 2)


def outer_rule(num_workers: int, num_rounds: float, inner_steps: int) -> OuterValues:
    """Return values between plain averaging (1 / 0) and DiLoCo's for long runs (0.7 / 0.9).

    Momentum remembers about 1 / (1 - momentum) rounds, which must be a small part of the run. It
    also amplifies the noise of the outer gradient, of which an average over more workers has less.
    Rounds that are shorter than the sweep's get less: the inner momentum already spans them.
    """
    memory_rounds = num_workers**0.2 * num_rounds**0.5 / 2
    momentum = min(MOMENTUM_MAX, max(0.0, 1 - 1 / memory_rounds)) * min(1.0, inner_steps / 20)
    return OuterValues(rate_for_momentum(momentum), round(momentum, 2))
