"""Samples of a model's weights, which show whether a program's hooks have swapped others in."""

from torch import nn

from gossamer.program.state.parameters import sampled

Samples = dict[object, list[float]]


def samples_of(model: nn.Module) -> Samples:
    """Return a few values of each parameter on this rank."""
    named = model.named_parameters()
    return {(name, weight.shape): sampled(weight).tolist() for name, weight in named}


def has_changed(model: nn.Module, before: Samples) -> bool:
    """Return whether a model has the same parameters as `before`, with other values."""
    after = samples_of(model)
    return before != after and before.keys() == after.keys()
