"""Lists the tensors of a model that are saved, as its own `state_dict` may leave some out."""

from collections.abc import Collection

import torch
from torch import Tensor, nn

from gossamer.training.layout import plain_name


def persistent_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that PyTorch's own `state_dict` would have, by their plain names."""
    return {
        plain_name(f"{path}.{name}".removeprefix(".")): buffer
        for path, module in model.named_modules()
        for name, buffer in module.named_buffers(recurse=False)
        if name not in getattr(module, "_non_persistent_buffers_set", ())
    }


def exported_tensors(model: nn.Module, trained: Collection[str] = ()) -> dict[str, Tensor]:
    """Return a model's state dict, and the trained tensors that it has under no name.

    What files have no form for is left out: sparse tensors, and other objects.

    Args:
        trained: the plain names of tensors that count besides those that require gradients.
    """
    state = {name: own for name, own in model.state_dict().items() if _has_form(own)}
    names = set(map(plain_name, state))
    places = set(map(_place_of, state.values())) - {None}
    for raw, own in (*model.named_parameters(), *persistent_buffers(model).items()):
        name = plain_name(raw)
        is_left_out = name not in names and _has_form(own) and _place_of(own) not in places
        if is_left_out and (own.requires_grad or name in trained):
            state[name] = own.detach()
    return state


def _has_form(value: object) -> bool:
    return isinstance(value, Tensor) and value.layout is torch.strided


def _place_of(tensor: Tensor) -> tuple[object, ...] | None:
    """Return what identifies a dense tensor's memory; None of a shard, as ranks must agree."""
    if type(tensor) not in (Tensor, nn.Parameter) or tensor.is_meta or tensor.is_nested:
        return None
    return tensor.device, tensor.data_ptr(), tensor.numel()
