"""The size of a merge's messages: on slow links they shrink, so that merges stay frequent.

Sites that merge rarely drift apart. So a merge has the largest payloads that the slowest link
carries in the target interval: dense ones if they fit, and else partial ones. Their rank is at most
what the slowest process can compute in that time. `gossamer.comm.codec.partial.formats.format_for`
divides their bytes: up to 70 % for the factors, and the rest for the slice.
"""

from typing import NamedTuple

from gossamer.comm.codec.partial.formats import (
    DENSE,
    RANK_MAX,
    SIZE_MAX,
    PartialCodec,
    PartialFormat,
    Tile,
    format_for,
)
from gossamer.decoupled.merging.interval import target_s

FIRST_SIZE = 1 / 16  # of a dense merge, until the links are measured
SUSTAINED_SHARE = 2 / 3  # of a rate that is measured on a link which syncers share
_BUSY_SHARE = 0.9  # of the interval, for which a process may compute
_RANK_LEAST = 8  # for less, the interval grows
_FIXED_RANKS = 16  # a partial merge's passes over memory take as long as this much more rank


class Budget(NamedTuple):
    """The limits on a merge: its `size` as a share of a dense one, and its rank."""

    size: float
    rank: int


def budget_for(*, wanted_steps: int, step_s: float, dense_s: float, rank_s: float = 0.0) -> Budget:
    """Return the limits with which merges keep their target interval.

    Args:
        wanted_steps: the interval that a fast link would give.
        dense_s: the time that the links need for a dense merge of the model.
        rank_s: the slowest process's `time_of_a_rank`; 0 if it is unknown.
    """
    computing_s = rank_s * (_FIXED_RANKS + _RANK_LEAST) / _BUSY_SHARE
    interval_s = max(target_s(wanted_steps, step_s), computing_s)
    size = interval_s / max(dense_s, interval_s)
    if not rank_s:
        return Budget(size, RANK_MAX)
    rank = round(_BUSY_SHARE * interval_s / rank_s) - _FIXED_RANKS
    return Budget(size, min(rank, RANK_MAX))


def format_within(
    budget: Budget, tiles: tuple[Tile, ...], *, bytes_least: float
) -> PartialFormat | None:
    """Return the format of a fragment's payloads within a budget; None for dense ones."""
    num_bytes = int(fitting_size(budget.size) * _dense_bytes(tiles))
    return format_for(tiles, max(bytes_least, num_bytes), budget.rank)


def fitting_size(size_max: float) -> float:
    """Return the largest size up to a budget's that payloads have: 1, or at most two thirds."""
    return 1.0 if size_max >= 1 else min(size_max, SIZE_MAX)


def size_of(tiles: tuple[Tile, ...], form: PartialFormat | None) -> float:
    """Return the size of a fragment's payloads, as a share of a dense one."""
    if form is None:
        return 1.0
    return PartialCodec(tiles, form).num_bytes / _dense_bytes(tiles)


def time_of_a_rank(merge_time: float, rank: int) -> float:
    """Return the time that one more rank would add to a partial merge that has taken this long."""
    return merge_time / (_FIXED_RANKS + rank)


def _dense_bytes(tiles: tuple[Tile, ...]) -> int:
    return DENSE.num_bytes(sum(tile.numel for tile in tiles))
