"""The division of a fragment's tiles: into batches that share operations, and among a site's ranks.

A batch consists of equal tiles. On a GPU each operation is a launch. So a batch has as many tiles
as its scratch memory allows, and batches that fit into it together form a *group*, which shares the
operations on factors and slices. On a CPU a group is one batch of at most a large tile's values,
which its passes find in the cache.

Tiles do not depend on the ranks: sites may differ in their number, and narrow tiles would spend
their bytes on a right factor each. Each rank decodes the rows that it holds. But only a rank that
has a whole tile can find its factors, so each tile has an *owner*, to which its change travels.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossamer.comm.codec.kernels import Runs
from gossamer.comm.codec.partial.formats import TILE_VALUES_MAX, Tile
from gossamer.training.layout import DEVICE_BLOCK_VALUES, in_one_piece, merge, new_like
from gossamer.training.sharding import Placement

_LOAD_MAX = 1.2  # times a rank's share of the values; further tiles go to idle ranks


class Piece(NamedTuple):
    """A range of the values of the tile with this index."""

    tile_index: int
    start: int
    stop: int


class Batch(NamedTuple):
    """The same `span` of equal tiles.

    Args:
        tile_indices: in the fragment.
        places: the position of each tile's span in the vector of all pieces.
    """

    span: slice
    tile_indices: list[int]
    places: list[slice]

    @property
    def shape(self) -> tuple[int, int]:
        return len(self.places), self.span.stop - self.span.start

    @property
    def numel(self) -> int:
        return math.prod(self.shape)

    def of[T](self, by_tile: Sequence[T]) -> list[T]:
        """Return its tiles' items, of those of all tiles."""
        return [by_tile[index] for index in self.tile_indices]

    def put[T](self, items: Sequence[T], by_tile: list[T]) -> None:
        """Undo `of`."""
        for index, item in zip(self.tile_indices, items, strict=True):
            by_tile[index] = item


def whole_pieces(tiles: Sequence[Tile]) -> tuple[Piece, ...]:
    """Return the pieces of a vector that has all values of these tiles."""
    return tuple(Piece(index, 0, tile.numel) for index, tile in enumerate(tiles))


def groups_with_memory(
    tiles: tuple[Tile, ...], pieces: tuple[Piece, ...], like: Tensor
) -> Iterator[list[tuple[Batch, Tensor]]]:
    """Yield the groups of a vector of `pieces`: batches, with fp32 memory on the device of `like`.

    The memory has its batch's shape, and is valid until the next group.
    """
    groups = _groups(tiles, pieces, is_on_cpu=like.is_cpu)
    sizes = [[batch.numel for batch in group] for group in groups]
    memory = new_like(like.new_empty(()).expand(max(map(sum, sizes), default=0)), torch.float32)
    for group, own in zip(groups, sizes, strict=True):
        parts = memory[: sum(own)].split_with_sizes(own)
        yield [(batch, part.view(batch.shape)) for batch, part in zip(group, parts, strict=True)]


@lru_cache(maxsize=1024)  # each merge of a fragment asks the same
def _groups(
    tiles: tuple[Tile, ...], pieces: tuple[Piece, ...], *, is_on_cpu: bool
) -> list[list[Batch]]:
    if is_on_cpu:
        return [[batch] for batch in _batches(tiles, pieces, TILE_VALUES_MAX)]
    groups: list[list[Batch]] = []
    room = 0
    for batch in _batches(tiles, pieces, DEVICE_BLOCK_VALUES):
        if batch.numel > room or not groups:
            groups.append([])
            room = DEVICE_BLOCK_VALUES
        groups[-1].append(batch)
        room -= batch.numel
    return groups


def _batches(tiles: tuple[Tile, ...], pieces: tuple[Piece, ...], values_max: int) -> list[Batch]:
    batches = []
    open_batches: dict[tuple[Tile, int, int], Batch] = {}
    position = 0
    for index, start, stop in pieces:
        key = tiles[index], start, stop
        batch = open_batches.get(key)
        if batch is None or (len(batch.places) + 1) * (stop - start) > values_max:
            batch = open_batches[key] = Batch(slice(start, stop), [], [])
            batches.append(batch)
        batch.tile_indices.append(index)
        batch.places.append(slice(position, position + stop - start))
        position += stop - start
    return batches


class ScatteredVector:
    """A vector that lies in several flat tensors."""

    def __init__(self, runs: Runs) -> None:
        self._runs = [run for run in runs if run.numel()]
        self._starts = list(accumulate(map(len, self._runs), initial=0))

    def _views(self, place: slice) -> Iterator[tuple[Tensor, slice]]:
        position = place.start
        while position < place.stop:
            index = bisect_right(self._starts, position) - 1
            first = self._starts[index]
            stop = min(place.stop, self._starts[index + 1])
            yield self._runs[index][position - first : stop - first], slice(position, stop)
            position = stop

    def read(self, place: slice) -> Tensor:
        """Return a range of the values, only to be read."""
        return in_one_piece([view for view, _ in self._views(place)])

    def beside(
        self, batch: Batch, vector: Tensor, memory: Tensor
    ) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield matching views of a batch's values: here, in a flat `vector`, and in its `memory`.

        Neighbouring tiles share a view.
        """
        rest = memory.view(-1)
        for stretch in merge(batch.places):
            for view, place in self._views(stretch):
                own, rest = rest.tensor_split([len(view)])
                yield view, vector[place], own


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
