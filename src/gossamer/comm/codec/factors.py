"""The encoding of a matrix's two thin factors, which `gossamer.comm.codec.factor_fit` finds.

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
from torch.nn.functional import embedding, pad

from gossamer.comm.codec.factor_fit import Terms
from gossamer.comm.codec.ternary import DIGITS

_SCALE_MAX = 255
_EXPONENT_LEAST = -120  # products stay normal numbers, which no device flushes to zero
_EXPONENT_MAX = 100  # and they stay finite

FIRST_BYTE_MAX = _EXPONENT_MAX - _EXPONENT_LEAST
"""A larger first byte says that the encoded matrix had a value that is not finite, or too large."""


class Factors(NamedTuple):
    """The matrices `left.mT @ right`, as [matrices, rank, rows] and [.., columns] in fp32."""

    left: Tensor
    right: Tensor


class _Tables(NamedTuple):
    """Constants on one device.

    Args:
        units, limits: by the exponent's byte, the unit of the scales, and a bound on them.
        places, levels: the value of each digit in a byte, and each byte's five levels.
    """

    units: Tensor
    limits: Tensor
    places: Tensor
    levels: Tensor


def factor_bytes(rows: int, columns: int, rank: int) -> int:
    """Return the size of a matrix's encoded factors."""
    return 1 + rank + math.ceil(rank * (rows + columns) / DIGITS)


def encode_factors(terms: Terms) -> tuple[Tensor, Factors]:
    """Return the bytes [matrices, `factor_bytes`] of terms, and their factors as decoded."""
    scales, left, right = terms
    tables = _tables(scales.device)
    exponents = torch.bucketize(scales.amax(1), tables.limits, right=True)
    units = embedding(exponents, tables.units)
    scales = (scales / units).round_()
    digits = torch.cat([left, right], 2).flatten(1).add_(1)
    codes = (
        pad(digits, (0, -digits.shape[1] % DIGITS)).view(len(digits), -1, DIGITS) @ tables.places
    )
    encoded = torch.cat([exponents.float(), scales.flatten(1), codes], 1).to(torch.uint8)
    return encoded, Factors(left * (scales * units), right)


def decode_factors(encoded: Tensor, rows: int, columns: int, rank: int) -> Factors:
    """Undo `encode_factors`. Any bytes give a finite product."""
    tables = _tables(encoded.device)
    exponents, scales, codes = encoded.int().tensor_split([1, 1 + rank], 1)
    digits = embedding(codes, tables.levels).flatten(1)[:, : rank * (rows + columns)]
    left, right = torch.unflatten(digits, 1, (rank, -1)).tensor_split([rows], 2)
    return Factors(left * (scales.unsqueeze(2) * embedding(exponents, tables.units)), right)


@cache
def _tables(device: torch.device) -> _Tables:
    exponents = [min(byte + _EXPONENT_LEAST, _EXPONENT_MAX) for byte in range(256)]
    places = [3**digit for digit in range(DIGITS)]
    tables = (
        [[2.0**exponent] for exponent in exponents],
        [_SCALE_MAX * 2.0**exponent for exponent in exponents[: FIRST_BYTE_MAX + 1]],
        places,
        [[byte // place % 3 - 1 for place in places] for byte in range(256)],
    )
    return _Tables(*(torch.tensor(each, dtype=torch.float32, device=device) for each in tables))
