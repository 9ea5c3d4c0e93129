"""Partial payloads, of any size below a dense one: low-rank factors, and a dense slice of the rest.

Each matrix travels as two factors (`gossamer.comm.codec.partial.factors`). What they miss follows
in `ternary`, one of `num_slices` slices in each payload, so that a *sweep* of that many payloads
covers all values. The sender must keep what a payload lacks, and add it to its next. Factors do not
apply to the values in their matrix's mask (`gossamer.comm.codec.partial.masks`).

Layout: the three numbers of the `PartialFormat`, then each tile's factors and dense values, then
the tiles' masks unless all are empty. A receiver knows a partial payload by its size.

The *tiles* of a flat vector are its matrices and the values between them, each encoded on its own.
A large matrix is halved by rows. That bounds the memory of a tile's arithmetic, and gives more bits
for the same CPU time.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property, lru_cache
from typing import NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.comm.codec.partial.factors import FIRST_BYTE_MAX, factor_bytes
from gossamer.comm.codec.partial.masks import NOTHING, Mask, joined_masks, split_masks
from gossamer.comm.codec.registry import codec_of
from gossamer.comm.codec.ternary import TernaryCodec
from gossamer.errors import EncodingError

TILE_VALUES_MAX = 1 << 21
"""The size above which a tile is halved, if it has enough rows."""

_ROWS_UNSPLIT = 512  # fewer would spend most bits on the right factor
_THIN = 64  # rows or columns of a tensor, up to which factors cost more than they save
_ROWS_LEAST = 16  # of a matrix that a fragment holds only in part
DENSE = cast(TernaryCodec, codec_of("ternary"))
RANK_MAX = 32  # more adds less than the same bits in the slice
SLICES_MAX = 255

_BF16_EXPONENT = 0x7F80  # all these bits are set in a scale that is not finite
_REFERENCE_SIDE = 1024
_FACTOR_SHARE = 0.7  # of a payload's bytes, at most
_MASK_BYTES_LEAST = 128  # allowed even beside tiny factors
SIZE_MAX = 2 / 3  # of a dense payload; a smaller saving is not worth the factors' CPU time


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


class PartialFormat(NamedTuple):
    """The content of a partial payload.

    Args:
        rank: that of a matrix of 1,024 x 1,024 values; others get as many bits for each value.
        slice_index: the slice that is dense.
    """

    rank: int
    num_slices: int
    slice_index: int = 0

    @property
    def is_valid(self) -> bool:
        return 0 < self.rank <= RANK_MAX and 0 <= self.slice_index < self.num_slices <= SLICES_MAX


_HEADER_BYTES = len(PartialFormat._fields)


@dataclass(frozen=True)
class TileCodec:
    """The content of a tile's bytes: factors of this `rank`, if any, and the values in `dense`."""

    tile: Tile
    rank: int
    dense: slice

    @classmethod
    def of(cls, tile: Tile, form: PartialFormat) -> TileCodec:
        if tile.kind == TileKind.THIN:
            return cls(tile, 0, slice(0, tile.numel))
        ends = (tile.numel * (form.slice_index + side) // form.num_slices for side in (0, 1))
        mean_side = 2 * tile.numel / (tile.rows + tile.columns)
        rank = max(1, round(form.rank * mean_side / _REFERENCE_SIDE))
        return cls(tile, rank if tile.kind == TileKind.MATRIX else 0, slice(*ends))

    @cached_property
    def factor_bytes(self) -> int:
        return factor_bytes(self.tile.rows, self.tile.columns, self.rank) if self.rank else 0

    @cached_property
    def num_dense(self) -> int:
        return int(self.dense.stop - self.dense.start)

    @cached_property
    def num_bytes(self) -> int:
        return self.factor_bytes + DENSE.num_bytes(self.num_dense)

    @cached_property
    def mask_bytes_max(self) -> int:
        """The size of its largest mask: a payload must stay smaller than a dense one."""
        saved_bytes = max(0, DENSE.num_bytes(self.tile.numel) - self.num_bytes)
        return min(max(self.num_bytes // 2, _MASK_BYTES_LEAST), saved_bytes // 2)

    def dense_in(self, span: slice) -> range:
        """Return the positions of its dense values within a range of the tile."""
        return range(max(span.start, self.dense.start), min(span.stop, self.dense.stop))

    def is_finite(self, body: NDArray[np.uint8]) -> bool:
        """Return whether a tile's bytes were encoded from finite values, and decode to such."""
        if self.rank and body[0] > FIRST_BYTE_MAX:
            return False
        num_scales = math.ceil(self.num_dense / DENSE.block)
        scales = np.frombuffer(body, "<u2", num_scales, self.factor_bytes)
        return not (scales & _BF16_EXPONENT == _BF16_EXPONENT).any()


@dataclass(frozen=True)
class PartialCodec:
    """The encoding of a vector of these tiles, in one format."""

    tiles: tuple[Tile, ...]
    form: PartialFormat

    @classmethod
    def of_payload(cls, tiles: tuple[Tile, ...], payload: Tensor) -> PartialCodec:
        """Return a partial payload's codec. Raises `EncodingError` if it is too short."""
        if not is_partial(payload, sum(tile.numel for tile in tiles)):
            raise EncodingError(f"factors: got {payload.dtype} of shape {tuple(payload.shape)}")
        codec = cls(tiles, PartialFormat(*payload[:_HEADER_BYTES].tolist()))
        if not codec.form.is_valid or payload.numel() < codec.num_bytes:
            raise EncodingError(f"factors: {payload.numel()} bytes do not fit {codec.form}")
        return codec

    def check(self, payload: Tensor) -> None:
        """Raise `EncodingError` unless a payload in host memory has only finite values."""
        rest = payload.contiguous().numpy()[_HEADER_BYTES:]
        for codec in self.of_tiles:
            if not codec.is_finite(rest):
                raise EncodingError("factors: a value is not finite, or too large")
            rest = rest[codec.num_bytes :]
        for tile, mask in zip(self.tiles, self.masks(payload), strict=True):
            if mask != NOTHING:
                Mask.read(mask, tile.rows, tile.columns)

    @cached_property
    def of_tiles(self) -> list[TileCodec]:
        by_shape = {tile: TileCodec.of(tile, self.form) for tile in dict.fromkeys(self.tiles)}
        return [by_shape[tile] for tile in self.tiles]

    @cached_property
    def num_bytes(self) -> int:
        """The size of a payload without masks."""
        return _HEADER_BYTES + sum(codec.num_bytes for codec in self.of_tiles)

    def payload(self, body: Tensor, masks: Sequence[bytes]) -> Tensor:
        """Return the payload of the tiles' bytes, on the host. Raises as `check` does."""
        header = torch.tensor(self.form, dtype=torch.uint8, device="cpu")
        payload = torch.cat([header, body])
        self.check(payload)
        return with_masks(payload, masks)

    def split(self, payload: Tensor) -> Sequence[Tensor]:
        """Return each tile's bytes, as views."""
        body = payload[_HEADER_BYTES : self.num_bytes]
        return torch.split(body, [codec.num_bytes for codec in self.of_tiles])

    def masks(self, payload: Tensor) -> list[bytes]:
        """Return each tile's mask. Raises `EncodingError` if their sizes do not fit."""
        if payload.numel() == self.num_bytes:
            return [NOTHING] * len(self.tiles)
        return masks_in(payload[self.num_bytes :], len(self.tiles))


def with_masks(payload: Tensor, masks: Sequence[bytes]) -> Tensor:
    """Return a new payload, completed by its tiles' masks."""
    if not any(masks):
        return payload
    return torch.cat([payload, tensor_of_masks(masks)])


def tensor_of_masks(masks: Sequence[bytes]) -> Tensor:
    """Return the masks of a vector's tiles as bytes on the host."""
    return torch.from_numpy(np.frombuffer(joined_masks(masks), np.uint8).copy())


def masks_in(joined: Tensor, num_tiles: int) -> list[bytes]:
    """Undo `tensor_of_masks`. Raises `EncodingError`."""
    return split_masks(joined.cpu().numpy().tobytes(), num_tiles)


def has_partial_form(name: str) -> bool:
    """Return whether partial payloads can stand in for those of this codec."""
    return name == DENSE.name


def is_partial(payload: Tensor, numel: int) -> bool:
    """Return whether a payload for `numel` values is smaller than a dense one."""
    are_bytes = payload.dtype is torch.uint8 and payload.dim() == 1
    return are_bytes and _HEADER_BYTES < payload.numel() < DENSE.num_bytes(numel)


def format_for(tiles: tuple[Tile, ...], num_bytes: float, rank_max: int) -> PartialFormat | None:
    """Return a format of about this size, or the smallest one; None if a dense payload is better.

    Matrices get at least as many bytes as the thin tensors, so a vector of adapters stays dense.
    """
    whole = DENSE.num_bytes(sum(tile.numel for tile in tiles))
    thin = sum(DENSE.num_bytes(tile.numel) for tile in tiles if tile.kind == TileKind.THIN)
    free = max(num_bytes - thin, thin)
    if thin + free > SIZE_MAX * whole:
        return None
    by_rank = _factor_bytes_by_rank(tiles)
    rank = max(1, sum(size <= _FACTOR_SHARE * free for size in by_rank[:rank_max]))
    for_slice = max(free - by_rank[rank - 1], (1 - _FACTOR_SHARE) * free)
    num_slices = math.ceil((whole - thin) / for_slice)  # the interval matters more than the sweep
    return PartialFormat(rank, min(max(2, num_slices), SLICES_MAX))


@lru_cache(maxsize=1024)
def _factor_bytes_by_rank(tiles: tuple[Tile, ...]) -> list[int]:
    codecs = (PartialCodec(tiles, PartialFormat(rank + 1, 1)) for rank in range(RANK_MAX))
    return [sum(each.factor_bytes for each in codec.of_tiles) for codec in codecs]
