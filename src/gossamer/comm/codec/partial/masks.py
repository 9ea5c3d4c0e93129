"""Masks: the values of a matrix that its factors must leave as they are.

A product of factors is dense, so it would move weights that a program keeps fixed. A mask covers at
least all unchanged values, in a bounded number of bytes
(`gossamer.comm.codec.partial.mask_search`). It is the union of:

- whole rows and columns, as of an embedding's unseen tokens;
- the values whose global weight is zero, as in a pruned model;
- those whose global weight has at least some magnitude, as small steps do not move large weights
  in bf16;
- single values, which must be few or form a regular pattern.

Layout: the flag for zeros, the magnitude, then a deflated bit for each row, column and value,
without the zero bytes at the end. A mask of no bytes covers nothing.
"""

import math
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.core.tensors.streams import queue_copy
from gossamer.errors import EncodingError

Flags = NDArray[np.bool_]
Indices = NDArray[np.int64]

_HEADER = struct.Struct("<?f")
_RAW_DEFLATE = -15  # zlib's `wbits` for a stream without header and checksum
_FAST_LEVEL = 4  # the lowest that shortens long runs well
_WIDE_SHARE = 1 / 64  # of a matrix's values; fewer singles hardly disturb the search for factors

SMALLEST = 2.0**-126
"""The least weight that does not count as zero; machines differ on whether smaller ones equal 0."""

NOTHING = b""
EVERYTHING = _HEADER.pack(False, 0.0)


@dataclass(frozen=True)
class Mask:
    """A decoded mask.

    Args:
        singles: ascending positions in the flat matrix.
    """

    rows: Flags
    columns: Flags
    singles: Indices
    has_zeros: bool = False
    magnitude: float = math.inf

    @classmethod
    def read(cls, mask: bytes, rows: int, columns: int) -> Mask:
        """Decode the mask of a matrix of this shape. Raises `EncodingError`."""
        num_lines = rows + columns
        num_bits = num_lines + rows * columns
        try:
            has_zeros, magnitude = _HEADER.unpack_from(mask)
            inflater = zlib.decompressobj(_RAW_DEFLATE)
            packed = inflater.decompress(mask[_HEADER.size :], math.ceil(num_bits / 8))
        except (struct.error, zlib.error) as error:
            raise EncodingError(f"factors: a mask is damaged: {error}") from None
        bits = np.flatnonzero(np.unpackbits(np.frombuffer(packed, np.uint8)).view(np.bool_))
        first, end = np.searchsorted(bits, [num_lines, num_bits])
        lines = np.zeros(num_lines, np.bool_)
        lines[bits[:first]] = True
        if magnitude <= 0:  # all values have it
            return cls(np.ones(rows, np.bool_), lines[rows:], bits[:0])
        return cls(lines[:rows], lines[rows:], bits[first:end] - num_lines, has_zeros, magnitude)

    def encoded(self) -> bytes:
        """Undo `read`."""
        lines = np.concatenate([self.rows, self.columns])
        if self.has_only_lines and not lines.any():
            return NOTHING
        bits = np.zeros(len(lines) + self.singles.max(initial=0) + 1, np.bool_)
        bits[: len(lines)] = lines
        bits[len(lines) + self.singles] = True
        packed = np.packbits(bits).tobytes().rstrip(b"\0")
        header = _HEADER.pack(self.has_zeros, self.magnitude)
        return header + zlib.compress(packed, _FAST_LEVEL, _RAW_DEFLATE)

    @property
    def needs_weights(self) -> bool:
        """True if the values that it covers depend on the global weights."""
        return self.has_zeros or self.magnitude < math.inf

    @property
    def has_only_lines(self) -> bool:
        """True if the mask covers only whole rows and columns, which factors can leave out."""
        return not (self.needs_weights or len(self.singles))

    @property
    def is_wide(self) -> bool:
        """True if it may cover many values outside its rows and columns."""
        numel = len(self.rows) * len(self.columns)
        return self.needs_weights or len(self.singles) > _WIDE_SHARE * numel

    def clear(self, values: Tensor, weights: Tensor | None, start: int) -> None:
        """Multiply the covered values by zero, but for those of whole rows and columns.

        Args:
            values, weights: flat, and the matrix's from `start` on; only a mask that
                `needs_weights` takes the latter.
        """
        first, end = np.searchsorted(self.singles, [start, start + len(values)])
        if first < end:
            places = queue_copy(torch.from_numpy(self.singles[first:end] - start), values.device)
            values.index_copy_(0, places, values.index_select(0, places).mul_(0))
        if weights is not None and self.needs_weights:
            magnitudes = weights.float().abs()
            if self.has_zeros:
                values.mul_(magnitudes >= SMALLEST)
            if self.magnitude < math.inf:
                values.mul_(magnitudes < self.magnitude)


def needs_weights(mask: bytes) -> bool:
    """Return `Mask.needs_weights` of a checked mask, without decoding it."""
    if mask == NOTHING:
        return False
    has_zeros, magnitude = _HEADER.unpack_from(mask)
    return bool(has_zeros or 0 < magnitude < math.inf)


def joined_masks(masks: Sequence[bytes]) -> bytes:
    """Return the masks' lengths, followed by the masks."""
    return struct.pack(f"<{len(masks)}I", *map(len, masks)) + b"".join(masks)


def split_masks(joined: bytes, num_masks: int) -> list[bytes]:
    """Undo `joined_masks`. Raises `EncodingError` if the lengths do not fit."""
    lengths = struct.Struct(f"<{num_masks}I")
    if len(joined) >= lengths.size:
        edges = list(accumulate(lengths.unpack_from(joined), initial=lengths.size))
        if edges[-1] == len(joined):
            return [joined[start:stop] for start, stop in pairwise(edges)]
    raise EncodingError(f"factors: {len(joined)} bytes are not the masks of {num_masks} tiles")
