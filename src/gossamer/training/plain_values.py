"""Stores an optimizer's numbers and texts as JSON in one tensor, next to its other tensors.

Some optimizers, such as Schedule-Free and Prodigy, also keep counters in their parameter groups.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Protocol

import torch
from torch import Tensor

from gossamer.errors import ConfigError

_PLAIN = "plain"  # name of that tensor
_IN_GROUP = "group:"  # before the names of numbers of a parameter's group
SCHEDULED = ("lr", "momentum", "betas")  # values of an optimizer's groups that schedulers set


class HasGroups(Protocol):
    """An optimizer with parameter groups."""

    param_groups: list[dict[str, Any]]


class GroupNumbers:
    """The numbers in an optimizer's groups that its steps change, such as counters.

    They have changed since this object was made, and are no part of a schedule.
    """

    def __init__(self, optimizer: HasGroups) -> None:
        self._optimizer = optimizer
        self._first = [_numbers(group) for group in optimizer.param_groups]

    def by_parameter(self) -> dict[Tensor, dict[str, float]]:
        """Return the changed numbers of each parameter's group, by names for `load`."""
        found: dict[Tensor, dict[str, float]] = {}
        for index, group in enumerate(self._optimizer.param_groups):
            first = self._first[index] if index < len(self._first) else {}
            now = _numbers(group)
            changed = {_IN_GROUP + name: now[name] for name in now if now[name] != first.get(name)}
            found |= dict.fromkeys(group["params"], changed)
        return found

    def load(self, given: Mapping[Tensor, Mapping[str, float]]) -> None:
        """Set the numbers that `by_parameter` has returned, and the others to their first values.

        Flags stay as they are unless given: the loop sets them, such as Schedule-Free's
        `train_mode`.
        """
        for group, first in zip(self._optimizer.param_groups, self._first, strict=False):
            group.update({name: n for name, n in first.items() if not isinstance(n, bool)})
        for group in self._optimizer.param_groups:
            for parameter in group["params"]:
                for name, value in given.get(parameter, {}).items():
                    group[name.removeprefix(_IN_GROUP)] = value


def is_in_group(name: str) -> bool:
    """Return whether a name is of a number in a group, as `GroupNumbers` gives them."""
    return name.startswith(_IN_GROUP)


def _numbers(group: Mapping[str, Any]) -> dict[str, float]:
    return {
        name: value
        for name, value in group.items()
        if isinstance(value, int | float) and name not in (*SCHEDULED, "initial_lr")
    }


def is_plain(value: Any) -> bool:
    """Return whether JSON can hold a value."""
    try:
        json.dumps(value)
    except (TypeError, ValueError):
        return False
    return True


def with_plain_values(named: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the tensors of `named`, and the rest in one of their own where there is any.

    Raises `ConfigError` for what is neither a tensor nor a plain value.
    """
    tensors = {name: value for name, value in named.items() if isinstance(value, Tensor)}
    plain = {name: value for name, value in named.items() if not isinstance(value, Tensor)}
    for name, value in plain.items():
        if not is_plain(value):
            raise ConfigError(
                f"the optimizer keeps {name.rpartition('.')[2]!r} as {type(value).__name__}, which "
                f"is neither a tensor nor a plain value, and cannot be saved or handed to a joiner"
            )
    if plain:
        text = bytearray(json.dumps(plain, sort_keys=True).encode())
        tensors[_PLAIN] = torch.frombuffer(text, dtype=torch.uint8)
    return tensors


def without_plain_values(tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return what `with_plain_values` was given."""
    named: dict[str, Any] = dict(tensors)
    if _PLAIN in named:
        named |= json.loads(bytes(named.pop(_PLAIN).tolist()))
    return named
