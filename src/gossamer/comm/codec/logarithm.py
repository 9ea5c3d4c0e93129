"""Running means of gradients in one byte a value: its sign, and the logarithm of its size.

A value keeps its size within 9 %, over 31 powers of two below the largest. None becomes 0 that was
not: optimizers divide by the roots of such means. They are no payload of a method, which would add
up what is lost; a joiner's optimizer forgets it.
"""

import torch
from torch import Tensor

from gossamer.comm.codec.base import as_bytes
from gossamer.errors import EncodingError
from gossamer.training.layout import blocks_of

_STEPS = 4  # levels in a factor of 2
_TOP = 127  # the largest value's level; 0 is for 0
_SIGN = 128
_SCALE_BYTES = 4


def log_bytes(numel: int) -> int:
    """Return the size of a payload of so many values."""
    return numel + _SCALE_BYTES


def largest_size(values: Tensor) -> Tensor:
    """Return the largest magnitude in fp32, which is a payload's scale; NaN where a value is."""
    low, high = values.aminmax()
    return torch.maximum(-low, high).float()


def log_encoded(values: Tensor, largest: Tensor | None = None) -> Tensor:
    """Return `values` [n] as a uint8 payload [n + 4]: the scale, and a byte for each.

    Args:
        largest: the `largest_size` of a longer vector, if `values` are a part of it.
    """
    payload = values.new_empty(log_bytes(values.numel()), dtype=torch.uint8)
    if payload.is_meta or (values.numel() == 0 and largest is None):
        return payload.zero_()
    largest = largest_size(values) if largest is None else largest
    payload[:_SCALE_BYTES] = as_bytes(largest.reshape(1))
    for codes, some in blocks_of(payload[_SCALE_BYTES:], values):
        level = some.float().div(largest).abs_().log2_().mul_(_STEPS).round_()
        level.clamp_(1 - _TOP, 0).add_(_TOP).masked_fill_(some == 0, 0)
        codes.copy_(level.add_(some < 0, alpha=_SIGN))
    return payload


def log_decoded(payload: Tensor, out: Tensor) -> None:
    """Write the values of a payload to `out` [n].

    Raises `EncodingError` where one was not finite.
    """
    if out.is_meta or out.numel() == 0:
        return
    largest = payload[:_SCALE_BYTES].clone().view(torch.float32)
    if not bool(torch.isfinite(largest)):
        raise EncodingError("a running mean of gradients is not finite")
    levels = (
        torch.arange(_TOP + 1, dtype=torch.float32, device=out.device)
        .sub_(_TOP)
        .div_(_STEPS)
        .exp2_()
    )
    levels[0] = 0
    sizes = torch.cat([levels, -levels]).mul_(largest)
    for some, codes in blocks_of(out, payload[_SCALE_BYTES:]):
        some.copy_(sizes[codes.int()])
