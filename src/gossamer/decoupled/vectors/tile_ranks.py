"""The division of a fragment's tiles among a site's ranks.

Tiles do not depend on the ranks: sites may differ in their number, and narrow tiles would spend
their bytes on a right factor each. Each rank decodes the rows that it holds. But only a rank that
has a whole tile can find its factors, so each tile has an *owner*, to which its change travels.
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise

import numpy as np

from gossamer.comm.codec.tiles import Tile
from gossamer.decoupled.vectors.tile_batches import Piece
from gossamer.training.sharding import Placement

_LOAD_MAX = 1.2  # times a rank's share of the values; further tiles go to idle ranks


@lru_cache(maxsize=1024)
def placements_by_tile(tiles: tuple[Tile, ...], placement: Placement) -> list[Placement]:
    """Return the placement of each tile's values."""
    edges = accumulate((tile.numel for tile in tiles), initial=0)
    return [placement.within(start, stop) for start, stop in pairwise(edges)]


@lru_cache(maxsize=1024)
def held_pieces(tiles: tuple[Tile, ...], placement: Placement, rank: int) -> tuple[Piece, ...]:
    """Return the ranges of the tiles' values that a rank holds."""
    by_tile = enumerate(placements_by_tile(tiles, placement))
    spans = ((index, span) for index, held in by_tile for span, _ in held.runs(rank))
    return tuple(Piece(index, span.start, span.stop) for index, span in spans)


@lru_cache(maxsize=1024)
def owners_of(tiles: tuple[Tile, ...], placement: Placement, num_ranks: int) -> list[int]:
    """Return each tile's owner: of the ranks with time for it, the one that holds the most."""
    placements = placements_by_tile(tiles, placement)
    limit = _LOAD_MAX * placement.numel / num_ranks
    loads = np.zeros(num_ranks, np.int64)
    owners = [0] * len(tiles)
    for index in sorted(range(len(tiles)), key=lambda index: -tiles[index].numel):
        held = placements[index]
        saved = np.bincount(held.ranks, held.lengths, num_ranks)
        saved[loads + held.numel > limit] = 0
        best = np.flatnonzero(saved == saved.max())
        owners[index] = int(best[loads[best].argmin()])
        loads[owners[index]] += held.numel
    return owners


def held_sizes(tiles: tuple[Tile, ...], placement: Placement, rank: int) -> list[int]:
    """Return how many of each tile's values a rank holds."""
    return [held.local_numel(rank) for held in placements_by_tile(tiles, placement)]


def travelling_sizes(tiles: tuple[Tile, ...], placement: Placement, num_ranks: int) -> list[int]:
    """Return each tile's size, or 0 if its owner holds all of it."""
    owners = owners_of(tiles, placement, num_ranks)
    by_tile = zip(placements_by_tile(tiles, placement), owners, strict=True)
    return [0 if held.local_numel(owner) == held.numel else held.numel for held, owner in by_tile]


def moved_to_owners(
    tiles: tuple[Tile, ...], placement: Placement, owners: Sequence[int], moves: Sequence[bool]
) -> Placement:
    """Return the placement in which each tile that `moves` is at its owner, and the others stay."""
    by_tile = zip(placements_by_tile(tiles, placement), owners, moves, strict=True)
    return Placement.joined(
        Placement.of([held.numel], [owner]) if is_moved else held
        for held, owner, is_moved in by_tile
    )
