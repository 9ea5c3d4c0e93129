"""Keeps an EMA averaging over as many examples as when the program trains on its own.

If one step of a site stands for k steps of the standalone program, an exponential moving average
(EMA) would span k times as many examples. So its decay is raised to the power k during the run.
"""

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
    """Overrides and restores the attribute that holds the decay of an EMA object.

    Args:
        alone: the decay that the program configured.
        make: converts a decay to the attribute's value, which may be an averaging function.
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
        """Set the EMA's decay to the configured decay raised to `power`.

        Returns False, and sets nothing, if the program has changed the attribute itself.
        """
        if getattr(self.ema, self.attribute) != self._written:
            return False
        self._written = self.make(self.alone**power)
        self.write()
        return True

    def write(self) -> None:
        """Write the adjusted decay to the EMA; needed again after its `load_state_dict`."""
        setattr(self.ema, self.attribute, self._written)
        if self._is_in_state:
            self.ema.state_dict = self._state_alone

    def restore(self) -> None:
        """Restore the EMA's original decay and `state_dict` method."""
        self.raise_to(1)
        if self._is_in_state:
            vars(self.ema).pop("state_dict", None)

    def _state_alone(self) -> dict[str, Any]:
        """Return the EMA's state dict with the original decay in place of the adjusted one.

        Otherwise a restart from that state would adjust the decay a second time.
        """
        state = dict(type(self.ema).state_dict(self.ema))
        state.pop("state_dict", None)  # if the state is all attributes
        return state | {self.attribute: self.alone}


class UniformAverage:
    """The base of Gossamer's own views of averages that have no decay."""


def is_uniform(average: object) -> bool:
    """Return whether an average weights all updates alike, as SWA does, and so has no decay."""
    if isinstance(average, AveragedModel):
        return not (average.avg_fn or average.multi_avg_fn)
    return isinstance(average, UniformAverage)


def decay_of(ema: object) -> Decay | None:
    """Return a handle to an EMA's decay; None if it cannot be set, as when the loop computes it."""
    attributes = getattr(ema, "__dict__", {})
    if not isinstance(ema, AveragedModel):
        numbers = {name: value for name, value in attributes.items() if type(value) is float}
        found = next((name for name in _ATTRIBUTES if 0 < numbers.get(name, 0) < 1), None)
        # An EMA that has stored `1 - decay` would not follow the attribute.
        if found is None or any(
            1 - attributes[found] == numbers[n] for n in numbers.keys() - {found}
        ):
            return None
        return Decay(ema, found, attributes[found])
    for name, make in _FUNCTIONS.items():
        if getattr(attributes[name], "__qualname__", "").startswith(f"{make.__name__}."):
            decay = inspect.getclosurevars(inspect.unwrap(attributes[name])).nonlocals.get("decay")
            return Decay(ema, name, decay, make) if isinstance(decay, float) else None
    return None
