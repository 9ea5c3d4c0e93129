"""The encoding of a matrix's two thin factors, which `gossamer.codec.factor_fit` finds.

Each term has a scale from 0 to 255, times one power of two for the matrix. So decoding sums small
integers, which gives the same bits in any order, on any device, and with TF32 or bf16 inputs.
The bits of encoding may differ between machines.

Layout: the exponent, the scales, then each term's left and right levels, five to a byte.
"""

import math
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.codec.factor_fit import Terms
from gossamer.codec.ternary import DIGITS
from gossamer.errors import EncodingError

_SCALE_MAX = 255
_EXPONENT_LEAST = -120  # products stay normal numbers, which no device flushes to zero
_EXPONENT_MAX = 100  # and they stay finite


class Factors(NamedTuple):
    """The matrix `left.T @ right`, as [rank, rows] and [rank, columns] in fp32."""

    left: Tensor
    right: Tensor


def factor_bytes(rows: int, columns: int, rank: int) -> int:
    """Return the size of a matrix's encoded factors."""
    return 1 + rank + math.ceil(rank * (rows + columns) / DIGITS)


def encode_factors(terms: Terms, out: Tensor) -> Factors:
    """Write a matrix's terms to the bytes `out`, and return them as they are decoded.

    Raises `EncodingError` if a scale is not finite, or too large.
    """
    scales, left, right = terms
    rank = len(scales)
    exponent = _exponent_for(float(scales.max()))
    scales = (scales * 2.0**-exponent).round_()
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
