"""The tiles of a flat vector: its matrices and the values between them, each encoded on its own.

A large matrix is halved by rows. That bounds the memory of a tile's arithmetic, and gives more bits
for the same CPU time.
"""

from collections.abc import Iterator
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple

TILE_VALUES_MAX = 1 << 21
"""The size above which a tile is halved, if it has enough rows."""

_ROWS_UNSPLIT = 512  # fewer would spend most bits on the right factor
_THIN = 64  # rows or columns of a tensor, up to which factors cost more than they save
_ROWS_LEAST = 16  # of a matrix that a fragment holds only in part


class TileKind(IntEnum):
    """The way in which a tile's values travel in a partial payload."""

    MATRIX = 0  # as factors, and a dense slice
    EDGE = 1  # the few values at a cut through a matrix: only the slice
    THIN = 2  # vectors and adapters: all of them, dense


class Tile(NamedTuple):
    """Consecutive values; only a matrix has several rows."""

    kind: int
    rows: int
    columns: int

    @property
    def numel(self) -> int:
        return self.rows * self.columns


@lru_cache(maxsize=1024)  # each merge of a fragment asks the same
def tiles_of(sections: tuple[tuple[int, int, int, int], ...]) -> tuple[Tile, ...]:
    """Return the tiles of a vector, which consists of sections of tensors.

    Args:
        sections: each tensor's rows and columns, and the start and end of its values that are here.
    """
    joined: list[Tile] = []
    for tile in (tile for section in sections for tile in _by_kind(*section) if tile.numel):
        if joined and joined[-1].kind == tile.kind != TileKind.MATRIX:
            joined.append(tile._replace(columns=joined.pop().columns + tile.columns))
        else:
            joined.append(tile)
    return tuple(part for tile in joined for part in _halved(tile))


def rows_around(span: slice, columns: int) -> tuple[slice, slice]:
    """Return the rows that hold a range of a matrix's values, and that range within those rows."""
    first_row, skipped = divmod(span.start, columns)
    end_row = -(-span.stop // columns)
    return slice(first_row, end_row), slice(skipped, skipped + span.stop - span.start)


def _by_kind(rows: int, columns: int, start: int, stop: int) -> list[Tile]:
    if min(rows, columns) <= _THIN:
        return [Tile(TileKind.THIN, 1, stop - start)]
    before = -start % columns
    whole_rows, after = divmod(stop - start - before, columns)
    if whole_rows < _ROWS_LEAST:
        return [Tile(TileKind.EDGE, 1, stop - start)]
    return [
        Tile(TileKind.EDGE, 1, before),
        Tile(TileKind.MATRIX, whole_rows, columns),
        Tile(TileKind.EDGE, 1, after),
    ]


def _halved(tile: Tile) -> Iterator[Tile]:
    if tile.numel <= TILE_VALUES_MAX or 1 < tile.rows <= _ROWS_UNSPLIT:
        yield tile
        return
    side = "rows" if tile.kind == TileKind.MATRIX else "columns"
    length = getattr(tile, side)
    for half in length - length // 2, length // 2:
        yield from _halved(tile._replace(**{side: half}))
