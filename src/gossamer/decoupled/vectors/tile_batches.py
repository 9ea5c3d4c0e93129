"""The grouping of a fragment's equal tiles into batches, which share their operations.

On a GPU each operation is a launch. So a batch has as many tiles as its scratch memory allows, and
batches that fit into it together form a *group*, which shares the operations on factors and slices.
On a CPU a group is one batch of at most a large tile's values, which its passes find in the cache.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.codec.kernels import Runs
from gossamer.comm.codec.tiles import TILE_VALUES_MAX, Tile
from gossamer.training.layout import DEVICE_BLOCK_VALUES, in_one_piece, merge, new_like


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
