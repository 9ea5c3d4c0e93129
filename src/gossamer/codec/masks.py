"""Masks: the values of a matrix that its factors must leave as they are.

A product of factors is dense, so it would move weights that a program keeps fixed. A mask covers at
least all unchanged values, in a bounded number of bytes. It is the union of:

- whole rows and columns, as of an embedding's unseen tokens;
- the values whose global weight is zero, as in a pruned model;
- those whose global weight has at least some magnitude, as small steps do not move large weights
  in bf16;
- single values, which must be few or form a regular pattern.

If that cannot describe the unchanged values exactly, a mask covers more. Those others are only
delayed, until their dense slice comes (`gossamer.codec.partial`).

Layout: the flag for zeros, the magnitude, then a deflated bit for each row, column and value,
without the zero bytes at the end. A mask of no bytes covers nothing.
"""

import math
import struct
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate, pairwise

import numpy as np
from numpy.typing import NDArray

from gossamer.codec.tiles import rows_around
from gossamer.errors import EncodingError

Flags = NDArray[np.bool_]
Matrix = NDArray[np.float32]

_HEADER = struct.Struct("<?f")
_RAW_DEFLATE = -15  # zlib's `wbits` for a stream without header and checksum
_FAST_LEVEL = 4  # the lowest that shortens long runs well
_BYTES_PER_SINGLE = 6  # twice the usual cost of a scattered value
_SMALLEST = 2.0**-126  # machines differ on whether a smaller fp32 number equals zero

NOTHING = b""
EVERYTHING = _HEADER.pack(False, 0.0)


@dataclass(frozen=True)
class Mask:
    """A decoded mask."""

    rows: Flags
    columns: Flags
    singles: Flags
    has_zeros: bool = False
    magnitude: float = math.inf

    @classmethod
    def read(cls, mask: bytes, rows: int, columns: int) -> Mask:
        """Decode the mask of a matrix of this shape. Raises `EncodingError`."""
        num_bits = rows + columns + rows * columns
        num_bytes = math.ceil(num_bits / 8)
        try:
            has_zeros, magnitude = _HEADER.unpack_from(mask)
            packed = zlib.decompressobj(_RAW_DEFLATE).decompress(mask[_HEADER.size :], num_bytes)
        except (struct.error, zlib.error) as error:
            raise EncodingError(f"factors: a mask is damaged: {error}") from None
        padded = np.frombuffer(packed.ljust(num_bytes, b"\0"), np.uint8)
        bits = np.unpackbits(padded, count=num_bits).view(np.bool_)
        singles = bits[rows + columns :].reshape(rows, columns)
        return cls(bits[:rows], bits[rows : rows + columns], singles, has_zeros, magnitude)

    def encoded(self) -> bytes:
        bits = np.concatenate([self.rows, self.columns, self.singles.ravel()])
        packed = np.packbits(bits).tobytes().rstrip(b"\0")
        header = _HEADER.pack(self.has_zeros, self.magnitude)
        return header + zlib.compress(packed, _FAST_LEVEL, _RAW_DEFLATE)

    @cached_property
    def has_only_lines(self) -> bool:
        """True if the mask covers only whole rows and columns, which factors can leave out."""
        return not (self.has_zeros or self.magnitude < math.inf or self.singles.any())

    def covered(self, weights: Matrix, start: int = 0) -> Flags:
        """Return which of these global weights it covers; they are the matrix's from `start` on."""
        rows, within = rows_around(slice(start, start + weights.size), len(self.columns))
        in_rows = self.singles[rows] | self.columns
        in_rows[self.rows[rows]] = True
        flags = in_rows.ravel()[within].reshape(weights.shape)
        if self.has_zeros:
            flags |= _is_below(weights, _SMALLEST)
        if self.magnitude < math.inf:
            flags |= ~_is_below(weights, self.magnitude)
        return flags


def needs_weights(mask: bytes) -> bool:
    """Return whether the values that a checked mask covers depend on the global weights."""
    if mask == NOTHING:
        return False
    has_zeros, magnitude = _HEADER.unpack_from(mask)
    return bool(has_zeros or 0 < magnitude < math.inf)


def narrowed(
    masks: Sequence[bytes], weights: Matrix, bytes_max: int, unchanged: Flags | None = None
) -> bytes:
    """Return a mask for the values that all `masks` cover, and that are `unchanged` if given.

    It has at most `bytes_max` bytes, unless it is `EVERYTHING`.
    """
    if unchanged is None and len(set(masks)) == 1 and len(masks[0]) <= bytes_max:
        return masks[0]
    wanted = np.ones(weights.shape, np.bool_) if unchanged is None else unchanged.copy()
    counts = {EVERYTHING: wanted.size}  # of the values that each usable mask covers
    for mask in dict.fromkeys(masks):
        flags = Mask.read(mask, *weights.shape).covered(weights)
        wanted &= flags
        if len(mask) <= bytes_max:
            counts[mask] = _count(flags)
    num_wanted = _count(wanted)
    if not num_wanted:
        return NOTHING
    if num_wanted not in counts.values():
        for candidate in _candidates(wanted, weights, bytes_max):
            mask = candidate.encoded()
            if len(mask) <= bytes_max:
                counts[mask] = _count(candidate.covered(weights))
            if num_wanted in counts.values():
                break
    return min(counts, key=counts.__getitem__)


def _candidates(wanted: Flags, weights: Matrix, bytes_max: int) -> Iterator[Mask]:
    """Yield masks that cover the `wanted` values: the closest, then some with few singles."""
    closest = _closest(wanted, weights)
    yield closest
    singles_max = bytes_max // _BYTES_PER_SINGLE
    if _count(closest.singles) > singles_max:
        yield _with_magnitude(closest, weights, singles_max)
        yield _with_more_lines(closest, singles_max)


def _closest(wanted: Flags, weights: Matrix) -> Mask:
    rows = np.asarray(wanted.all(1))
    columns = np.asarray(wanted.all(0))
    elsewhere = _outside(rows, columns)
    singles = wanted & elsewhere
    if not singles.any():
        return Mask(rows, columns, singles)
    zeros = _is_below(weights, _SMALLEST) & elsewhere
    has_zeros = 2 * _count(zeros & wanted) > _count(zeros)
    if has_zeros:
        singles &= ~zeros
    return Mask(rows, columns, singles, has_zeros)


def _with_magnitude(mask: Mask, weights: Matrix, singles_max: int) -> Mask:
    """Return the mask with a magnitude that covers all but the smallest singles."""
    magnitudes = np.abs(weights.take(np.flatnonzero(mask.singles)))
    magnitude = float(max(np.partition(magnitudes, singles_max)[singles_max], _SMALLEST))
    return replace(mask, magnitude=magnitude, singles=mask.singles & _is_below(weights, magnitude))


def _with_more_lines(mask: Mask, singles_max: int) -> Mask:
    """Return the mask with those rows and columns in which singles are the most frequent."""
    row_shares = mask.singles.mean(1, dtype=np.float32)
    column_shares = mask.singles.mean(0, dtype=np.float32)
    shares = np.maximum.outer(row_shares, column_shares).take(np.flatnonzero(mask.singles))
    least = np.partition(shares, singles_max)[singles_max]
    rows = mask.rows | (row_shares >= least)
    columns = mask.columns | (column_shares >= least)
    return replace(mask, rows=rows, columns=columns, singles=mask.singles & _outside(rows, columns))


def _outside(rows: Flags, columns: Flags) -> Flags:
    flags = np.tile(~columns, (len(rows), 1))
    flags[rows] = False
    return flags


def _is_below(weights: Matrix, magnitude: float) -> Flags:
    return (weights < magnitude) & (weights > -magnitude)  # `abs` would copy the weights


def _count(flags: Flags) -> int:
    return int(np.count_nonzero(flags))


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
