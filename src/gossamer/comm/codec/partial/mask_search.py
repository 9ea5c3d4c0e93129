"""The search for a mask (`masks`) of the values that have never changed.

Most matrices have none. But a short first step leaves some values as they were by chance, and an
embedding has unseen rows. Such masks follow from lists of positions, which cost little. Only a
matrix with many scattered ones is copied to the host, and searched value by value.

If no mask of the allowed size describes the unchanged values exactly, it covers more. Those others
are only delayed, until their dense slice comes (`gossamer.comm.codec.partial.formats`).
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.comm.codec.partial.formats import TileCodec
from gossamer.comm.codec.partial.masks import EVERYTHING, NOTHING, SMALLEST, Flags, Indices, Mask
from gossamer.comm.codec.partial.tile_values import Bases
from gossamer.core.tensors.streams import read_back

Matrix = NDArray[np.float32]

_BYTES_PER_SINGLE = 6  # twice the usual cost of a scattered value
_CHANCE_SHARE = 1 / 20  # of a matrix's values, that the first steps of a warm-up may leave as is


def answer_masks(
    codec: TileCodec, earlier: Sequence[bytes] | None, change: Tensor, bases: Bases
) -> list[bytes]:
    """Return masks for the values that the `earlier` ones cover, and whose `change` is zero.

    Args:
        earlier: None for a learner's first answer. If that finds too many unchanged values to list,
            and chance explains them, it sends no factors, and the next one looks again.
        change: [tiles, values].
    """
    masks = [EVERYTHING] * len(change) if earlier is None else list(earlier)
    if not codec.rank or not any(masks):
        return [NOTHING] * len(change)
    matrices = torch.unflatten(change, 1, (codec.tile.rows, -1))
    for index, (count, found) in enumerate(_unchanged(matrices, _singles_max(codec))):
        if masks[index] == NOTHING:
            continue
        listed = None if found is None else _listed(codec, [found, _read(codec, masks[index])])
        if listed is not None:
            masks[index] = listed
        elif earlier is not None or count > _CHANCE_SHARE * codec.tile.numel:
            unchanged = read_back(matrices[index] == 0).numpy()
            masks[index] = _searched(codec, [masks[index]], bases(index), unchanged)
    return masks


def common_mask(codec: TileCodec, masks: Sequence[bytes], base: Tensor) -> bytes:
    """Return a mask for the values that all `masks` cover, given the tile's global weights."""
    if not codec.rank or NOTHING in masks:
        return NOTHING
    if len(set(masks)) == 1 and len(masks[0]) <= codec.mask_bytes_max:
        return masks[0]
    listed = _listed(codec, list(map(partial(_read, codec), dict.fromkeys(masks))))
    if listed is not None:
        return listed
    wanted = np.ones((codec.tile.rows, codec.tile.columns), np.bool_)
    return _searched(codec, masks, base, wanted)


def _read(codec: TileCodec, mask: bytes) -> Mask:
    return Mask.read(mask, codec.tile.rows, codec.tile.columns)


def _singles_max(codec: TileCodec) -> int:
    return codec.mask_bytes_max // _BYTES_PER_SINGLE


# ------------------------------------------------------------------------------- lists of positions


def _unchanged(matrices: Tensor, singles_max: int) -> Iterator[tuple[int, Mask | None]]:
    """Yield each matrix's number of zeros outside whole lines, and their mask if those are few."""
    zeros = (matrices == 0).view(torch.uint8)
    rows = zeros.amin(2, keepdim=True)
    columns = zeros.amin(1, keepdim=True)
    singles = zeros.mul_(1 - rows).mul_(1 - columns).flatten(1)
    counts = singles.sum(1, keepdim=True, dtype=torch.int32)
    found = read_back(torch.cat([counts, rows.flatten(1).int(), columns.flatten(1).int()], 1))
    all_counts, all_rows, all_columns = np.split(found.numpy(), [1, 1 + matrices.shape[1]], 1)
    are_few = all_counts[:, 0] <= singles_max
    places = np.empty((0, 2), np.int64)
    if all_counts[are_few].any():
        places = read_back(singles.mul_(counts <= singles_max).nonzero()).numpy()
    for index, count in enumerate(all_counts[:, 0].tolist()):
        own = places[places[:, 0] == index, 1]
        mask = Mask(all_rows[index] > 0, all_columns[index] > 0, own)
        yield count, mask if are_few[index] else None


def _listed(codec: TileCodec, masks: Sequence[Mask]) -> bytes | None:
    """Return the mask of the values that all these cover; None unless they are few to list."""
    common, *others = [mask for mask in masks if not mask.rows.all()] or masks[:1]
    for other in others:
        both = _intersection(common, other, _singles_max(codec))
        if both is None:
            return None
        common = both
    encoded = common.encoded()
    return encoded if len(encoded) <= codec.mask_bytes_max else None


def _intersection(one: Mask, other: Mask, singles_max: int) -> Mask | None:
    if one.is_wide or other.is_wide:
        return None
    rows = one.rows & other.rows
    columns = one.columns & other.columns
    singles = []
    for first, second in (one, other), (other, one):
        crossing = np.flatnonzero(first.rows & ~rows), np.flatnonzero(second.columns & ~columns)
        if math.prod(map(len, crossing)) > singles_max:
            return None
        singles.append(np.add.outer(crossing[0] * len(columns), crossing[1]).ravel())
        is_shared = np.isin(first.singles, second.singles) | _in_lines(second, first.singles)
        singles.append(first.singles[is_shared])
    return Mask(rows, columns, np.unique(np.concatenate(singles)))


def _in_lines(mask: Mask, places: Indices) -> Flags:
    rows, columns = np.divmod(places, len(mask.columns))
    flags: Flags = mask.rows[rows] | mask.columns[columns]
    return flags


# ----------------------------------------------------------------------------------- value by value


def _searched(codec: TileCodec, masks: Sequence[bytes], base: Tensor, wanted: Flags) -> bytes:
    """Return a mask for the `wanted` values that all `masks` cover; it overwrites `wanted`.

    It has at most `codec.mask_bytes_max` bytes, unless it is `EVERYTHING`.
    """
    weights = read_back(base.float()).numpy().reshape(wanted.shape)
    counts = {EVERYTHING: wanted.size}  # of the values that each usable mask covers
    for mask in dict.fromkeys(masks):
        flags = _covered(_read(codec, mask), weights)
        wanted &= flags
        if len(mask) <= codec.mask_bytes_max:
            counts[mask] = _count(flags)
    num_wanted = _count(wanted)
    if not num_wanted:
        return NOTHING
    if num_wanted not in counts.values():
        for candidate in _candidates(wanted, weights, _singles_max(codec)):
            mask = candidate.encoded()
            if len(mask) <= codec.mask_bytes_max:
                counts[mask] = _count(_covered(candidate, weights))
            if num_wanted in counts.values():
                break
    return min(counts, key=counts.__getitem__)


def _covered(mask: Mask, weights: Matrix) -> Flags:
    flags = ~_outside(mask.rows, mask.columns)
    flags.ravel()[mask.singles] = True
    if mask.has_zeros:
        flags |= _is_below(weights, SMALLEST)
    if mask.magnitude < math.inf:
        flags |= ~_is_below(weights, mask.magnitude)
    return flags


def _candidates(wanted: Flags, weights: Matrix, singles_max: int) -> Iterator[Mask]:
    """Yield masks that cover the `wanted` values: the closest, then some with few singles."""
    closest = _closest(wanted, weights)
    yield closest
    if len(closest.singles) > singles_max:
        yield _with_magnitude(closest, weights, singles_max)
        yield _with_more_lines(closest, singles_max)


def _closest(wanted: Flags, weights: Matrix) -> Mask:
    rows = np.asarray(wanted.all(1))
    columns = np.asarray(wanted.all(0))
    elsewhere = _outside(rows, columns)
    singles = wanted & elsewhere
    zeros = _is_below(weights, SMALLEST) & elsewhere
    has_zeros = 2 * _count(zeros & wanted) > _count(zeros)
    if has_zeros:
        singles &= ~zeros
    return Mask(rows, columns, np.flatnonzero(singles), has_zeros)


def _with_magnitude(mask: Mask, weights: Matrix, singles_max: int) -> Mask:
    """Return the mask with a magnitude that covers all but the smallest singles."""
    magnitudes = np.abs(weights.take(mask.singles))
    magnitude = float(max(np.partition(magnitudes, singles_max)[singles_max], SMALLEST))
    return replace(mask, magnitude=magnitude, singles=mask.singles[magnitudes < magnitude])


def _with_more_lines(mask: Mask, singles_max: int) -> Mask:
    """Return the mask with those rows and columns in which singles are the most frequent."""
    rows, columns = np.divmod(mask.singles, len(mask.columns))
    row_shares = np.bincount(rows, minlength=len(mask.rows)) / len(mask.columns)
    column_shares = np.bincount(columns, minlength=len(mask.columns)) / len(mask.rows)
    shares = np.maximum(row_shares[rows], column_shares[columns])
    least = np.partition(shares, singles_max)[singles_max]
    return replace(
        mask,
        rows=mask.rows | (row_shares >= least),
        columns=mask.columns | (column_shares >= least),
        singles=mask.singles[shares < least],
    )


def _outside(rows: Flags, columns: Flags) -> Flags:
    flags = np.tile(~columns, (len(rows), 1))
    flags[rows] = False
    return flags


def _is_below(weights: Matrix, magnitude: float) -> Flags:
    return (weights < magnitude) & (weights > -magnitude)  # `abs` would copy the weights


def _count(flags: Flags) -> int:
    return int(np.count_nonzero(flags))
