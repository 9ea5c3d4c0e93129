"""Two thin factors of a matrix, with three levels each.

Most of the effect of a weight matrix's change lies in a few directions. Power iteration finds them,
as in PowerSGD (Vogels et al. 2019). The right factor is fitted to the left one as that is rounded.

Each direction has a scale from 0 to 255, times one power of two for the matrix. So decoding sums
small integers, which gives the same bits in any order, on any device, and with TF32 or bf16 inputs.
The bits of encoding may differ between machines.

The small decompositions run on the host. On a GPU they would start cuSOLVER in mid-training, when
there may be no memory for it.

Layout: the exponent, the scales, then each direction's left and right levels, five to a byte.
"""

from __future__ import annotations

import math
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.codec.ternary import DIGITS
from gossamer.errors import EncodingError

_THRESHOLD = 0.2  # of a direction's largest magnitude, as in `gossamer.codec.ternary`
_SCALE_MAX = 255
_EXPONENT_LEAST = -120  # products stay normal numbers, which no device flushes to zero
_EXPONENT_MAX = 100  # and they stay finite
_RIDGE = 1e-3  # rounded directions may be equal


class Factors(NamedTuple):
    """The matrix `left.T @ right`, as [rank, rows] and [rank, columns] in fp32."""

    left: Tensor
    right: Tensor


def factor_bytes(rows: int, columns: int, rank: int) -> int:
    """Return the size of a matrix's encoded factors."""
    return 1 + rank + math.ceil(rank * (rows + columns) / DIGITS)


def encode_factors(matrix: Tensor, rank: int, out: Tensor, free: Tensor | None = None) -> Factors:
    """Write the factors of an fp32 matrix to the bytes `out`, and return them as they are decoded.

    Raises `EncodingError` if a value is not finite, or too large.

    Args:
        free: 1 for the values that will get the product, and 0 for the others.
    """
    if free is not None:
        matrix = matrix * free
    left = _levels(_leading_directions(matrix, rank))
    gram = (left @ left.T).cpu()
    gram.diagonal().add_(_RIDGE)
    fitted = torch.linalg.inv_ex(gram).inverse.to(matrix.device) @ (left @ matrix)
    right = _levels(fitted)
    scales = (fitted * right).sum(1) / right.abs().sum(1).clamp_(min=1)
    if free is not None:
        scales /= scales.max().clamp(min=2.0**_EXPONENT_LEAST)  # the fit squares them
        masked_product = ((left.T * scales) @ right).mul_(free)
        scales *= _best_multiple(masked_product, matrix)
    exponent = _exponent_for(float(scales.max()))
    scales.mul_(2.0**-exponent).round_()
    out[0] = exponent - _EXPONENT_LEAST
    out[1 : 1 + rank] = scales
    out[1 + rank :] = _packed(torch.cat([left, right], 1))
    return Factors(left * (scales * 2.0**exponent)[:, None], right)


def decode_factors(payload: Tensor, rows: int, columns: int, rank: int) -> Factors:
    """Return the factors in `factor_bytes` bytes. Any bytes give a finite product."""
    exponent = min(int(payload[0]) + _EXPONENT_LEAST, _EXPONENT_MAX)
    scales = payload[1 : 1 + rank].float() * 2.0**exponent
    digits = _levels_by_byte(payload.device).index_select(0, payload[1 + rank :].int())
    levels = digits.view(-1)[: rank * (rows + columns)].view(rank, -1)
    return Factors(levels[:, :rows] * scales[:, None], levels[:, rows:])


def _best_multiple(product: Tensor, matrix: Tensor) -> Tensor:
    """Return the multiple of a masked product that is closest to the matrix.

    Without it, a merge of a matrix that is pruned to a tenth would go only a tenth of the way.
    """
    values = product.view(-1)
    return (values @ matrix.view(-1)).clamp(min=0) / (values @ values).clamp(min=1)


def _leading_directions(matrix: Tensor, rank: int) -> Tensor:
    """Return an estimate of the leading left singular vectors, as [rank, rows]."""
    # Sums of columns are as good a start as a random product, at a quarter of its cost.
    start = matrix.unfold(1, rank, rank).sum(1)
    right = _orthonormal_rows(start) @ matrix
    right /= right.abs().max().clamp(min=2.0**_EXPONENT_LEAST)  # the next product squares the scale
    return _orthonormal_rows(matrix @ right.T)


def _orthonormal_rows(columns: Tensor) -> Tensor:
    basis: Tensor = torch.linalg.qr(columns.cpu()).Q
    return basis.T.to(columns.device)


def _levels(directions: Tensor) -> Tensor:
    """Return -1, 0 or 1 for each value."""
    steps = directions.abs().amax(1, keepdim=True).mul_(2 * _THRESHOLD)
    return (directions / steps.clamp_(min=2.0**_EXPONENT_LEAST)).round_().clamp_(-1, 1)


def _exponent_for(largest_scale: float) -> int:
    if not largest_scale < 2.0**_EXPONENT_MAX:
        raise EncodingError("factors: a value is not finite, or too large")
    _, exponent = math.frexp(largest_scale / _SCALE_MAX)
    return max(exponent, _EXPONENT_LEAST)


def _packed(levels: Tensor) -> Tensor:
    """Return each five levels as a number in base 3, the lowest digit first."""
    digits = torch.nn.functional.pad(levels.flatten() + 1, (0, -levels.numel() % DIGITS))
    return digits.view(-1, DIGITS) @ _places(levels.device)


@cache
def _places(device: torch.device) -> Tensor:
    return torch.tensor([3**digit for digit in range(DIGITS)], dtype=torch.float32, device=device)


@cache
def _levels_by_byte(device: torch.device) -> Tensor:
    return torch.arange(256, device=device)[:, None] // _places(device) % 3 - 1
