"""Functions of one tensor's values that several layers need.

`host_pieces` yields its bytes a few megabytes at a time, so that long work on them has heartbeats.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, cast

import torch
from torch import Tensor
from torch.overrides import wrap_torch_function

from gossamer.core.tensors.streams import read_back

_VERY_FEW = 64  # values, of which Python's sum is the faster one
NORM_AT_ONCE_MAX = 1 << 23  # values, of which PyTorch's norm in fp32 is 0.02 % too small
_NORM_BLOCK = 1 << 17
PIECE_BYTES = 4 << 20


def as_one_call[F: Callable[..., Any]](function: F) -> F:
    """Decorator for loops over blocks: PyTorch's function modes see one call, not those within.

    The mode that turns calls into heartbeats would add a third to the time of such a loop, which
    has to `beat` for each block instead, as `blocks_of` does. Subclasses of tensors see each call;
    `gossamer.training.sharding.elementwise` makes one of them for sharded ones too.
    """
    plain = (torch.empty(0, device="cpu"),)
    wrap = wrap_torch_function(lambda *args, **kwargs: plain)
    return cast(F, wrap(function))


def is_finite(values: Tensor) -> bool:
    """Return whether all values are finite; on tensors without storage, yes."""
    if values.is_meta or values.numel() == 0 or not values.is_floating_point():
        return True
    # The sum is finite unless a value is not, or the sum overflows: only then look at each.
    is_short = values.is_cpu and values.dim() == 1 and values.numel() <= _VERY_FEW
    total = sum(values.tolist()) if is_short else values.sum().item()
    return math.isfinite(total) or bool(torch.isfinite(values).all())


def norm_of(values: Tensor) -> Tensor:
    """Return the Euclidean norm of a vector, or of each row of a matrix, in their type.

    On the CPU PyTorch adds the squares one after the other, and loses 1 % of 100 million in fp32;
    its sums, and its norms on GPUs, do not. So long vectors go by blocks. Short ones keep the bits
    that stored runs have.
    """
    norm: Callable[..., Tensor] = torch.linalg.vector_norm
    dim = None if values.dim() == 1 else -1
    if values.shape[-1] <= NORM_AT_ONCE_MAX or not values.is_cpu:
        return norm(values, dim=dim)
    if type(values) is not Tensor:  # each block of a sharded one would be a call to its ranks
        return norm(values, dim=dim, dtype=torch.float64).to(values.dtype)
    parts = [norm(block, dim=dim) for block in torch.split(values, _NORM_BLOCK, dim=-1)]
    return norm(torch.stack(parts), dim=0, dtype=torch.float64).to(values.dtype)


def raw_bytes(payload: Tensor) -> Tensor:
    """Return the payload's memory as flat uint8, without a copy where it is contiguous."""
    return payload.detach().contiguous().reshape(-1).view(torch.uint8)


def changed_arguments(
    operation: Any, positional: Sequence[Any], named: Mapping[str, Any]
) -> list[Any]:
    """Return the arguments that an operation of PyTorch's dispatcher changes in place."""
    declared = operation._schema.arguments
    given = {argument.name: value for argument, value in zip(declared, positional, strict=False)}
    given |= named
    aliased = [argument for argument in declared if argument.alias_info is not None]
    return [given.get(argument.name) for argument in aliased if argument.alias_info.is_write]


def host_pieces(tensor: Tensor) -> Iterator[memoryview]:
    """Yield a tensor's bytes in host memory, piece by piece."""
    raw = raw_bytes(tensor)
    for start in range(0, raw.numel(), PIECE_BYTES):
        yield read_back(raw[start : start + PIECE_BYTES]).numpy().data
