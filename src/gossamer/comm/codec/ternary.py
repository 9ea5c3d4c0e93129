"""Frequent merges over a slow link need payloads of under two bits a value.

The ternary codec sends -1, 0 or 1 for each value, times a scale for each block. Values below a
fifth of their block's largest magnitude become 0. The scale is the mean magnitude of the others,
which gives them the least squared error. So the error's norm is below the block's, and a sender
that adds each error to its next vector loses nothing in the long run. For normal values the squared
error is 19 % of the block's, as with the best threshold. A threshold that followed the mean
magnitude would do no better there, and would let the errors of outliers pile up.

Magnitudes are summed as integers, so the bytes depend neither on threads nor on vector
instructions.
"""

from collections.abc import Iterator
from functools import cache

import torch
from torch import Tensor

from gossamer.comm.codec.base import SMALLEST
from gossamer.comm.codec.blocks import BlockCodec, Scratch
from gossamer.comm.codec.kernels import BLOCK_MAX, Sections

DIGITS = 5
"""The values in a byte: 3^5 = 243."""

_TOP_BIN = 100  # magnitudes are counted in equal bins; the largest is in the middle of this one
_FIRST_SENT_BIN = 20
_UPPER_THIRD = 43  # of the signed bytes begins here; their highest digit is 1
_EXACT_SUM_MAX = 1 << 24  # of integers in fp32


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
    def has_kernels(self) -> bool:
        return self.block <= BLOCK_MAX

    @property
    def _largest_level(self) -> float:
        return 1.0

    def _encode_rows(
        self, rows: Tensor, largest: Tensor, scratch: Scratch, out: Tensor
    ) -> tuple[Tensor, Tensor]:
        widths = (largest * (1 / (_TOP_BIN + 0.5))).clamp_(min=SMALLEST)
        bins = scratch.bytes.view_as(rows).copy_(torch.div(rows, widths, out=scratch.floats))
        levels = _signs_from(bins, _FIRST_SENT_BIN)
        for digits, codes in self._groups(levels, out):
            codes.copy_(_packed(digits))
        scales = (widths * self._scales_in_bins(bins, levels, scratch)).to(self.scale_dtype)
        return scales.float(), levels

    def _scales_in_bins(self, bins: Tensor, levels: Tensor, scratch: Scratch) -> Tensor:
        """Return the mean magnitude [blocks, 1] of the values that are sent; overwrites `bins`."""
        total = self._row_sums(bins.mul_(levels), scratch)
        count = self._row_sums(levels.abs(), scratch)
        return (total + count * 0.5) / count.clamp(min=1)

    def _row_sums(self, numbers: Tensor, scratch: Scratch) -> Tensor:
        """Return the sums [blocks, 1] of bins or levels as fp32, whatever the order of terms."""
        if self.block * _TOP_BIN < _EXACT_SUM_MAX:  # faster than a sum of integers
            return scratch.floats.copy_(numbers).sum(1, keepdim=True)
        return numbers.sum(1, keepdim=True).float()

    def _levels_of(self, packed: Tensor, scratch: Scratch) -> Tensor:
        for digits, codes in self._groups(scratch.bytes, packed):
            digits.copy_(_signs_from(_digit_shifts(packed.device) * codes, _UPPER_THIRD))
        return scratch.bytes

    def _groups(self, levels: Tensor, packed: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield views of levels [5, blocks, w] and bytes [blocks, w]: whole blocks, then a rest."""
        levels = levels.view(-1)
        packed = packed.view(torch.int8)
        size = len(packed)
        full_width = self.block // DIGITS
        whole = size - size % full_width
        for start, stop, width in ((0, whole, full_width), (whole, size, size - whole)):
            if start < stop:
                digits = levels[start * DIGITS : stop * DIGITS].reshape(-1, DIGITS, width)
                yield digits.transpose(0, 1), packed[start:stop].reshape(-1, width)


class UnshortenedTernary(TernaryCodec):
    """The same levels and layout, with a scale at which a block goes as far in its own direction.

    With the least error it goes a fifth less far, so a merge lacks a third until the next one.
    """

    def _for_kernels(self, scales: Tensor, codes: Tensor, numel: int) -> Sections:
        return super()._for_kernels(scales, codes, numel)._replace(is_unshortened=True)

    def _scales_in_bins(self, bins: Tensor, levels: Tensor, scratch: Scratch) -> Tensor:
        squares = scratch.floats.copy_(bins).square_().sum(1, keepdim=True)
        total = self._row_sums(bins.mul_(levels), scratch)
        return (squares / total.clamp(min=1)).clamp_(max=_TOP_BIN) + 0.5


def _packed(digits: Tensor) -> Tensor:
    """Return the bytes [blocks, w] of levels [5, blocks, w], as fp32."""
    *lower, numbers = digits.unbind()
    for digit in reversed(lower):
        numbers = torch.add(digit, numbers, alpha=3)
    return numbers.float().mul_(256 / 243).round_()


@cache
def _digit_shifts(device: torch.device) -> Tensor:
    """Return the factors [5, 1, 1] that make each digit of a byte its highest."""
    return torch.tensor([81, 27, 9, 3, 1], dtype=torch.int8, device=device).view(-1, 1, 1)


def _signs_from(numbers: Tensor, least: int) -> Tensor:
    """Return the signs of int8 numbers, with 0 for magnitudes below `least`."""
    return numbers.clamp(least - 1, least).add_(numbers.clamp(-least, 1 - least))
