"""A multiply-add with the same bits on every CPU.

PyTorch's `add_(other, alpha=...)` rounds once on a CPU with fused multiply-add (FMA), and twice on
others. There the single rounding is computed in fp64.
"""

from functools import cache

import torch
from torch import Tensor


def fused_add_(values: Tensor, other: Tensor, alpha: float) -> None:
    """Add `alpha * other` to `values` in place; for fp32 in host memory, with one rounding."""
    if values.dtype == torch.float32 and values.is_cpu and not _has_fma():
        values.copy_(rounded_once(values, other, alpha))
    else:
        values.add_(other, alpha=alpha)


def rounded_once(values: Tensor, other: Tensor, alpha: float) -> Tensor:
    """Return `values + alpha * other` for fp32 tensors as FMA gives it, without using that."""
    first = values.double()
    product = other.double() * values.new_tensor(alpha).double()  # exact: 48 bits
    total = first + product
    added = total - first
    error = (first - (total - added)) + (product - added)  # exact: Knuth's two-sum
    # An inexact sum is rounded to odd, so that it is never a tie in the rounding to fp32.
    moves = (error != 0) & (total.view(torch.int64) & 1 == 0)
    return torch.where(moves, total.nextafter(error * torch.inf), total).float()


@cache
def _has_fma() -> bool:
    # An odd length, as the last values do not take the vector instructions.
    other = torch.linspace(1, 2, 255, dtype=torch.float32, device="cpu")
    values = other * -0.7
    return torch.equal(values.add(other, alpha=0.7), rounded_once(values, other, 0.7))
