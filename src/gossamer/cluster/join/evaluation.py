"""Calls a user's evaluation so that training continues as it would without it."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, SupportsFloat

import numpy as np
import torch
from torch import nn

from gossamer.cluster.join.site import named_parameters
from gossamer.errors import ConfigError
from gossamer.training.devices import Generators

Evaluate = Callable[[Any], SupportsFloat | tuple[SupportsFloat, SupportsFloat]]

_RESULT = "`(loss_sum, count)` with a count of 0 or more, or the mean loss"


def check_evaluate(evaluate: object) -> None:
    """Raise `ConfigError` unless this argument of `gm.join` is a function or None."""
    if evaluate is not None and not callable(evaluate):
        raise ConfigError(
            f"evaluate: give a function that takes the model and returns {_RESULT}; got "
            f"{evaluate!r:.80}"
        )


def sum_and_count(returned: Any) -> tuple[float, float]:
    """Return the result of `evaluate=` as numbers; a mean counts once. Raises `ConfigError`."""
    pair = returned if isinstance(returned, tuple | list) else (returned, 1)
    try:
        loss_sum, count = map(float, pair)
    except (TypeError, ValueError, RuntimeError):
        loss_sum = count = math.nan
    if not 0 <= count < math.inf:
        raise ConfigError(f"evaluate: it must return {_RESULT}; got {returned!r:.80}")
    return loss_sum, count


@contextmanager
def evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Put a model in `eval` mode without gradients, and restore each module's mode afterwards."""
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for module, is_training in modes:  # frozen normalisation layers may stay in `eval`
            module.training = is_training


@contextmanager
def leaving_no_trace(model: nn.Module) -> Iterator[None]:
    """Restore the global random generators, and drop the copies of weights that a pass makes."""
    with ExitStack() as stack:
        for device in dict.fromkeys(own.device for own in model.parameters()):
            stack.enter_context(Generators(device).preserved())
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        torch.clear_autocast_cache()
        yield
    torch.clear_autocast_cache()
    named_parameters(model)  # which reshards
