"""Lets a Trainer's checkpoints hold the weights that it has evaluated.

These are the sites' shared model, unless a program's hooks have swapped others in. Samples of the
model's weights show that.
"""

from collections.abc import Callable
from typing import Any

from torch import nn

from gossamer.integrations.hooks import wrapped
from gossamer.program.state.parameters import sampled
from gossamer.program.trainer_run import TrainerRun

Samples = dict[object, list[float]]


def samples_of(model: nn.Module) -> Samples:
    """Return a few values of each parameter on this rank."""
    named = model.named_parameters()
    return {(name, weight.shape): sampled(weight).tolist() for name, weight in named}


def has_changed(model: nn.Module, before: Samples) -> bool:
    """Return whether a model has the same parameters as `before`, with other values."""
    after = samples_of(model)
    return before != after and before.keys() == after.keys()


def save_as_evaluated(part: TrainerRun, saver: object) -> None:
    """Let checkpoints hold the shared model, where that is the one with their score."""

    def _save(call: Callable[..., None], *given: Any, **named: Any) -> None:
        with part.shared_model():
            call(*given, **named)

    part.decides = True
    part.hooks.enter_context(wrapped(saver, "_save_checkpoint", _save))
