"""The rule of `outer = "auto"`: an outer learning rate and momentum for the size of a run.

docs/explanation/outer-settings.md has the sweep that it comes from, and its checks.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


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


def outer_rule(num_workers: int, num_rounds: int) -> OuterValues:
    """Return the values for a run."""
    if num_workers == 1:
        return OuterValues(1.0, 0.0)
    momentum = round(min(0.9, max(0.0, 1 - 1.4 * (num_workers * num_rounds) ** (-1 / 3))), 2)
    return OuterValues(round(1 - momentum / 3, 2), momentum)
