"""The fingerprints of one field in a few examples, and their coarse form for the coordinator.

A coarse fingerprint is one of 16 cells on a circle. Each place has another map from values to
cells, so a column of other values is nearly sure to differ, while a wrong guess of one value fits
once in 16 times. An inexact value's cell is as wide as its tolerance, rounded up by less than a
factor of 2. Of that width's exponent only the last two bits remain, which hides the magnitude.
"""

import hashlib
import math
from collections.abc import Sequence

Fingerprint = tuple[float, float]  # a number, and by how much it may differ between machines

_BITS_LEAST = 4
_COLUMN_BITS_LEAST = 16  # as a single item, such as a whole batch, must be told apart too
_EXPONENTS = 4


def count_apart(ours: Sequence[Fingerprint], theirs: Sequence[Fingerprint]) -> int:
    """Return at how many places two columns differ."""
    pairs = zip(ours, theirs, strict=False)
    return sum(abs(one[0] - other[0]) > max(one[1], other[1]) for one, other in pairs)


def coarse(column: Sequence[Fingerprint]) -> tuple[Fingerprint, ...]:
    """Return each value's cell, with 0 if it is exact, and else 1 + the rest of the exponent."""
    found = []
    for place, (value, tolerance) in enumerate(column):
        if tolerance:
            shift = place / math.pi % 1
            exponent = math.ceil(math.log2(tolerance) - shift)
            cell = math.floor(value / 2 ** (exponent + shift))
            scale = 1 + exponent % _EXPONENTS
        else:
            cell = int.from_bytes(hashlib.sha256(f"{place} {value + 0.0}".encode()).digest())
            scale = 0
        found.append((float(cell % _num_cells(column)), float(scale)))
    return tuple(found)


def count_coarse_apart(ours: Sequence[Fingerprint], theirs: Sequence[Fingerprint]) -> int:
    """Return at how many places two `coarse` columns show values that differ."""
    num_cells = min(_num_cells(ours), _num_cells(theirs))
    return sum(_are_apart(*pair, num_cells) for pair in zip(ours, theirs, strict=False))


def _num_cells(column: Sequence[Fingerprint]) -> int:
    return 1 << max(_BITS_LEAST, _COLUMN_BITS_LEAST // max(1, len(column)))


def _are_apart(one: Fingerprint, other: Fingerprint, num_cells: int) -> bool:
    if not one[1] or not other[1]:
        return one[1] != other[1] or (one[0] - other[0]) % num_cells != 0
    if (one[1] - other[1]) % _EXPONENTS == 1:
        one, other = other, one
    doublings = (other[1] - one[1]) % _EXPONENTS
    if doublings > 1:
        return True
    merged = 1 + doublings  # nearly equal tolerances may be rounded to different widths
    num_cells //= int(merged)
    return 1 < (one[0] // merged - other[0]) % num_cells < num_cells - 1
