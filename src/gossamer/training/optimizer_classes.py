"""The inner optimizers that `[train] optimizer` names: PyTorch's, or a class of the user's own."""

from typing import Any

import torch
from torch import nn

from gossamer.core.class_loading import load_class
from gossamer.core.signatures import signature_of
from gossamer.errors import ConfigError, nearest

NAMED = ("adamw", "muon", "sgd")


def is_own(name: str) -> bool:
    """Return whether an optimizer is written "package.module:Class" or "file.py:Class"."""
    return ":" in name


def own_optimizer(
    reference: str, groups: list[dict[str, Any]], learning_rate: float
) -> torch.optim.Optimizer:
    """Return an optimizer of the class that `reference` names, called as PyTorch's own are.

    Each group has "params" and "weight_decay". Raises `ConfigError` where there is no such class,
    or it does not take them.
    """
    kind = load_class(reference, torch.optim.Optimizer)
    needed = [p.name for p in signature_of(kind.step).parameters.values() if p.default is p.empty]
    if "closure" in needed:
        raise ConfigError(
            f"{reference}: {kind.__name__} computes the loss several times in a step, which is not "
            f"possible here; choose one whose step() needs no closure, or use it in your own loop, "
            f"with `gm.join`"
        )
    if hasattr(kind, "train") and hasattr(kind, "eval"):
        raise ConfigError(
            f"{reference}: {kind.__name__} has other weights for evaluation than for training, and "
            f"a recipe calls neither its train() nor its eval(); use it in your own loop, with "
            f"`gm.join`"
        )
    decays = any(group["weight_decay"] for group in groups)
    try:
        optimizer = kind(groups, lr=learning_rate)  # type: ignore[call-arg]  # the base has none
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"{reference}: cannot be made as {kind.__name__}(groups, lr=...): {error}; give a "
            f"subclass that can"
        ) from None
    if decays and "weight_decay" not in optimizer.defaults:
        raise ConfigError(
            f"{reference}: {kind.__name__} has no weight decay, and train.weight_decay would be "
            f"ignored; set it to 0"
        )
    return optimizer


def check_optimizer(name: str, weight_decay: float) -> None:
    """Raise `ConfigError` unless `name` is an optimizer that a run can have."""
    if is_own(name):
        probe = nn.Parameter(torch.zeros(2, 2, device="cpu"))
        own_optimizer(name, [{"params": [probe], "weight_decay": weight_decay}], 1e-3)
    elif name not in NAMED:
        raise ConfigError(
            f"{name!r} is not an optimizer; {nearest(name, NAMED)}, or a class of your own as "
            f'"package.module:Class" or "file.py:Class"'
        )
