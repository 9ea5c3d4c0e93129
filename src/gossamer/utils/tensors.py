"""Functions of one tensor that several layers need."""

from __future__ import annotations

import math

import torch
from torch import Tensor

_VERY_FEW = 64  # values, of which Python's sum is the faster one


def is_finite(values: Tensor) -> bool:
    """Return whether all values are finite; on tensors without storage, yes."""
    if values.is_meta or values.numel() == 0 or not values.is_floating_point():
        return True
    # The sum is finite unless a value is not, or the sum overflows: only then look at each.
    is_short = values.is_cpu and values.dim() == 1 and values.numel() <= _VERY_FEW
    total = sum(values.tolist()) if is_short else values.sum().item()
    return math.isfinite(total) or bool(torch.isfinite(values).all())


def raw_bytes(payload: Tensor) -> Tensor:
    """Return the payload's memory as flat uint8, without a copy where it is contiguous."""
    return payload.detach().contiguous().reshape(-1).view(torch.uint8)
