"""Modules and attributes of methods that the first release had."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import Any, get_type_hints

from gossamer.migrations.notices import tell

_RIVALS = (
    *("a2cid2", "ad_psgd", "anytime_sgd", "async_diloco", "dsgd", "eager_diloco", "fedac"),
    *("local_momentum", "minibatch_asgd", "minibatch_sgd", "noloco", "sgp", "slowcal_sgd"),
    *("slowmo", "storm"),
)
_OVERLAPPING = {"a2cid2", "ad_psgd", "decoupled_diloco", "eager_diloco"}


class _MovedModule(ModuleType):
    """Stands for a module that is now in `gossamer.methods.rivals`."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        now = self.__name__.replace(".methods.", ".methods.rivals.")
        found = getattr(importlib.import_module(now), name)
        tell(f"{self.__name__} is now {now}")
        return found


def keep_modules() -> None:
    """Let the methods that have moved be imported from where they were."""
    for name in _RIVALS:
        module = _MovedModule(f"gossamer.methods.{name}")
        sys.modules[module.__name__] = module
        setattr(sys.modules["gossamer.methods"], name, module)


class StateClass:
    """`Method.State`, where a method does not set it: the class that its `init` returns."""

    def __get__(self, instance: object, owner: Any) -> Any:
        try:
            return get_type_hints(owner.init)["return"]
        except (KeyError, NameError):
            raise AttributeError(f"{owner.__name__}.init does not name its state's class") from None


def overlaps(method: Any) -> bool:
    """Return whether one of the first release's methods hides communication behind training."""
    if method.name == "factored_gossip":
        return bool(method.mix1 != "none")
    if method.name == "streaming_diloco":
        return bool(method.due_steps > 0)
    if method.name == "dsgd":
        return bool(method.order == "combine_then_adapt")
    return method.name in _OVERLAPPING
