"""The CRC-32 of bytes that lie on several ranks, as `zlib.crc32` gives it for the whole.

The CRC is linear: that of the whole is the exclusive or of each piece's own, shifted by the number
of bytes that follow the piece.
"""

import zlib
from collections.abc import Iterator
from functools import lru_cache, reduce
from operator import xor

from torch import Tensor

from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import host_pieces
from gossamer.training.sharding.group import ShardGroup, on_ranks
from gossamer.training.sharding.placement import LocalShard
from gossamer.training.sharding.tensor import ShardedTensor

_POLYNOMIAL = 0xEDB88320  # its highest bit is the coefficient of x^0
_ONE, _X_TO_THE_8 = 1 << 31, 1 << 23
_SHORT_BYTES = 64 << 20  # more would hold up other calls


class PartialCrc:
    """The partial CRC-32 of some pieces of a sequence of bytes, which are added in order."""

    def __init__(self) -> None:
        self._crc = 0
        self._end = 0

    def add(self, offset: int, piece: bytes | memoryview) -> None:
        """Add the piece that begins at `offset`."""
        self.add_checksum(offset + len(piece), zlib.crc32(piece))

    def add_checksum(self, end: int, checksum: int) -> None:
        """Add a piece that ends at `end`, by its own CRC-32."""
        self._crc = self.of_whole(end) ^ checksum
        self._end = end

    def of_whole(self, num_bytes: int) -> int:
        """Return the pieces' share of the CRC of `num_bytes`; shares are joined by exclusive or."""
        return _product(self._crc, _shift(num_bytes - self._end)) if self._crc else 0


def _product(first: int, second: int) -> int:
    """Return the product of two polynomials, modulo that of the CRC."""
    product = 0
    for bit in range(31, -1, -1):
        if first >> bit & 1:
            product ^= second
        second = second >> 1 ^ (_POLYNOMIAL if second & 1 else 0)
    return product


@lru_cache(maxsize=1 << 12)
def _shift(num_bytes: int) -> int:
    """Return the factor that appends so many bytes: x to the power of their bits."""
    if num_bytes == 0:
        return _ONE
    half = _shift(num_bytes // 2)
    square = _product(half, half)
    return _product(square, _X_TO_THE_8) if num_bytes % 2 else square


def crc32(values: Tensor) -> int:
    """Return the CRC-32 of a plain or sharded tensor's bytes."""
    if not isinstance(values, ShardedTensor):
        return reduce(lambda crc, piece: zlib.crc32(piece, crc), host_pieces(values), 0)
    group = values.group
    is_short = values.nbytes <= _SHORT_BYTES
    shares = group.call(_share, values) if is_short else group.start(_share, values).result()
    return int(reduce(xor, shares))


def own_pieces(shard: LocalShard, rank: int) -> Iterator[tuple[int, memoryview]]:
    """Yield a rank's bytes in host memory, in pieces, each with its offset in the whole tensor."""
    for whole, own in shard.placement.runs(rank):
        offset = whole.start * shard.local.element_size()
        for piece in host_pieces(shard.local[own]):
            yield offset, piece
            offset += len(piece)
            beat()


@on_ranks
def _share(group: ShardGroup, values: LocalShard) -> int:
    crc = PartialCrc()
    for offset, piece in own_pieces(values, group.rank):
        crc.add(offset, piece)
    return crc.of_whole(values.placement.numel * values.local.element_size())
