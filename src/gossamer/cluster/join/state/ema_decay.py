"""Keeps an EMA's horizon, in examples, as it is when the program runs alone.

If one step of a site stands for k steps of the program alone, an EMA would average over k times as
many examples. So its decay is raised to the power k while the run lasts.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch.optim.swa_utils import AveragedModel, get_ema_avg_fn, get_ema_multi_avg_fn

_ATTRIBUTES = ("decay", "beta")  # the first in timm, diffusers and torch-ema; then ema-pytorch
_FUNCTIONS: dict[str, Callable[[float], object]] = {
    "avg_fn": get_ema_avg_fn,
    "multi_avg_fn": get_ema_multi_avg_fn,
}


@dataclass
class Decay:
    """The attribute that holds an EMA's decay.

    Args:
        alone: the program's own decay.
        make: returns the attribute's value for a decay.
    """

    ema: Any
    attribute: str
    alone: float
    make: Callable[[float], object] = float

    def __post_init__(self) -> None:
        self._written = getattr(self.ema, self.attribute)
        has_state = hasattr(type(self.ema), "state_dict")
        self._is_in_state = has_state and self.attribute in self.ema.state_dict()

    def raise_to(self, power: float) -> bool:
        """Set the decay to a power of the program's; return False if the program has changed it."""
        if getattr(self.ema, self.attribute) != self._written:
            return False
        self._written = self.make(self.alone**power)
        self.write()
        return True

    def write(self) -> None:
        """Give the EMA the run's decay, as after it has loaded a state."""
        setattr(self.ema, self.attribute, self._written)
        if self._is_in_state:
            self.ema.state_dict = self._state_alone

    def restore(self) -> None:
        """Leave the EMA as the program has made it."""
        self.raise_to(1)
        if self._is_in_state:
            vars(self.ema).pop("state_dict", None)

    def _state_alone(self) -> dict[str, Any]:
        """Return the state with the program's decay, as a restart would raise the run's again."""
        state = dict(type(self.ema).state_dict(self.ema))
        state.pop("state_dict", None)  # if the state is all attributes
        return state | {self.attribute: self.alone}


def is_uniform(average: object) -> bool:
    """Return whether an average weights all updates alike, as SWA does, and so has no decay."""
    return isinstance(average, AveragedModel) and not (average.avg_fn or average.multi_avg_fn)


def decay_of(ema: object) -> Decay | None:
    """Return an EMA's decay; None if it is out of reach, as in the code of the loop."""
    held = getattr(ema, "__dict__", {})
    if not isinstance(ema, AveragedModel):
        numbers = {name: value for name, value in held.items() if type(value) is float}
        found = next((name for name in _ATTRIBUTES if 0 < numbers.get(name, 0) < 1), None)
        # An EMA that has stored `1 - decay` would not follow the attribute.
        if found is None or any(1 - held[found] == numbers[n] for n in numbers.keys() - {found}):
            return None
        return Decay(ema, found, held[found])
    for name, make in _FUNCTIONS.items():
        if getattr(held[name], "__qualname__", "").startswith(f"{make.__name__}."):
            decay = inspect.getclosurevars(inspect.unwrap(held[name])).nonlocals.get("decay")
            return Decay(ema, name, decay, make) if isinstance(decay, float) else None
    return None
