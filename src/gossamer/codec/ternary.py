"""Frequent merges over a slow link need payloads of under two bits a value.

The ternary codec sends -1, 0 or 1 for each value, times a scale for each block. Values below a
fifth of their block's largest magnitude become 0. The scale is the mean magnitude of the others,
which gives them the least squared error. So the error's norm is below the block's, and a sender
that adds each error to its next vector loses nothing in the long run. For normal values the squared
error is 19 % of the block's, as with the best threshold. A threshold that followed the mean
magnitude would do no better there, and would let the errors of outliers pile up.

Magnitudes are summed as integers, so the bytes depend neither on threads nor on vector
instructions. On the host NumPy does the work on integers, several times as fast as PyTorch.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossamer.codec.base import SMALLEST
from gossamer.codec.blocks import BlockCodec, Scratch

DIGITS = 5
"""The values in a byte: 3^5 = 243."""

_TOP_BIN = 100  # magnitudes are counted in equal bins; the largest is in the middle of this one
_FIRST_SENT_BIN = 20
_UPPER_THIRD = 43  # of the signed bytes begins here; their highest digit is 1

_Array = Any  # of NumPy on the host, and of PyTorch on other devices


class TernaryCodec(BlockCodec):
    """The levels -1, 0 and 1, five to a byte, with the scale of least error.

    In a block of w bytes, byte i holds the values i, i + w .. i + 4w as the digits of a number in
    base 3, the lowest first. The signed byte is that number times 256/243, rounded. As a fraction
    of 256, it gives up each digit for a multiplication that overflows, without any division.
    """

    @property
    def values_per_byte(self) -> int:
        return DIGITS

    @property
    def _largest_level(self) -> float:
        return 1.0

    def _encode_rows(
        self, rows: Tensor, largest: Tensor, scratch: Scratch, out: Tensor
    ) -> tuple[Tensor, Tensor]:
        library: Any = np if rows.is_cpu else torch
        widths = (_array(largest) * (1 / (_TOP_BIN + 0.5))).clip(SMALLEST)
        scratch.bytes.copy_(torch.div(rows, _tensor(widths), out=scratch.floats).view(-1))
        bins = _array(scratch.bytes).reshape(rows.shape)
        levels = _signs_from(bins, _FIRST_SENT_BIN)
        for digits, codes in self._groups(levels, _array(out)):
            codes[...] = _packed(digits, library)
        bins *= levels
        sum_dtype = library.int16 if self.block * _TOP_BIN < 1 << 15 else library.int64
        total, count = (
            _cast(terms.sum(1, dtype=sum_dtype), library.float32)[:, None]
            for terms in (bins, abs(levels))
        )
        mean_bins = (total + count * 0.5) / (count + (count == 0))
        scales = _tensor(widths * mean_bins).to(self.scale_dtype)
        return scales.float(), _tensor(levels)

    def _levels_of(self, packed: Tensor, scratch: Scratch) -> Tensor:
        for digits, codes in self._groups(_array(scratch.bytes), _array(packed)):
            digits[...] = _signs_from(_digit_shifts(packed.device) * codes, _UPPER_THIRD)
        return scratch.bytes

    def _groups(self, levels: _Array, packed: _Array) -> Iterator[tuple[_Array, _Array]]:
        """Yield views of levels [5, blocks, w] and bytes [blocks, w]: whole blocks, then a rest."""
        levels, packed = levels.reshape(-1), packed.view(levels.dtype)
        size, full_width = len(packed), self.block // DIGITS
        whole = size - size % full_width
        for start, stop, width in ((0, whole, full_width), (whole, size, size - whole)):
            if start < stop:
                digits = levels[start * DIGITS : stop * DIGITS].reshape(-1, DIGITS, width)
                yield digits.swapaxes(0, 1), packed[start:stop].reshape(-1, width)

    def _bound(self, rows: Tensor, largest: Tensor) -> Tensor:
        # A sent magnitude and its scale both lie between a fifth of the largest and the largest.
        return (0.81 * largest + _FIRST_SENT_BIN * SMALLEST).expand_as(rows)


def _packed(digits: _Array, library: Any) -> _Array:
    """Return the bytes [blocks, w] of levels [5, blocks, w], as int16."""
    *lower, numbers = digits.reshape(DIGITS, -1)
    for digit in reversed(lower):
        numbers = numbers * 3
        numbers += digit
    fractions = (_cast(numbers, library.int16) * 256 + 121) // 243
    return fractions.reshape(digits.shape[1:])


@cache
def _digit_shifts(device: torch.device) -> _Array:
    """Return the factors [5, 1, 1] that make each digit of a byte its highest."""
    return _array(torch.tensor([81, 27, 9, 3, 1], dtype=torch.int8, device=device).view(-1, 1, 1))


def _signs_from(numbers: _Array, least: int) -> _Array:
    """Return the signs of int8 numbers, with 0 for magnitudes below `least`."""
    signs = (numbers >= least).view(numbers.dtype)
    signs -= (numbers <= -least).view(numbers.dtype)
    return signs


def _array(tensor: Tensor) -> _Array:
    return tensor.numpy() if tensor.is_cpu else tensor


def _tensor(array: _Array) -> Tensor:
    return array if isinstance(array, Tensor) else torch.from_numpy(array)


def _cast(array: _Array, dtype: Any) -> _Array:
    return array.to(dtype) if isinstance(array, Tensor) else array.astype(dtype)
