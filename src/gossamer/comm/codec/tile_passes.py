"""The passes of a partial merge over flat values, between its matrix products.

Each is a kernel (`gossamer.comm.codec.kernels`), or else plain PyTorch with the same bits.
"""

import torch
from torch import Tensor

from gossamer.comm.codec.kernels import kernels_for

_BF16_BITS = -1 << 16  # of an fp32 number


def short_difference(base: Tensor, weights: Tensor, out: Tensor) -> Tensor:
    """Write `base - weights` to the fp32 `out`, cut to the digits of bf16, and return that."""
    if kernels := kernels_for([base], [weights], [out]):
        kernels.run_pass("short_difference", base, weights, out)
    else:
        torch.sub(base, weights, out=out).view(torch.int32).bitwise_and_(_BF16_BITS)
    return out


def advance_by(base: Tensor, merged: Tensor, sent: Tensor) -> None:
    """Copy `merged` to `base`, and overwrite it with its difference to `base`, plus `sent`."""
    if kernels := kernels_for([base], [merged], [sent]):
        kernels.run_pass("advance_by", base, merged, sent)
        return
    change = (merged - base).float()
    base.copy_(merged)
    torch.add(change.to(merged.dtype), sent, out=merged)


def take_sent(weights: Tensor, error: Tensor, step: Tensor, sent: Tensor) -> None:
    """Subtract `sent` from the weights, and keep the rest of the step as the error.

    `step` may be overwritten.
    """
    kernels = kernels_for([weights], [step], [sent])
    if kernels and error.dtype is torch.bfloat16:
        kernels.run_pass("take_sent", weights, error, step, sent)
        return
    weights.sub_(sent)
    error.copy_(step.sub_(sent))
