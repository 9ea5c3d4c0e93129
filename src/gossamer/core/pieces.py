"""A tensor's bytes in pieces of a few megabytes, so that long work on them has heartbeats."""

from collections.abc import Iterator

from torch import Tensor

from gossamer.core.streams import read_back
from gossamer.core.tensors import raw_bytes

PIECE_BYTES = 4 << 20


def host_pieces(tensor: Tensor) -> Iterator[memoryview]:
    """Yield a tensor's bytes in host memory, piece by piece."""
    raw = raw_bytes(tensor)
    for start in range(0, raw.numel(), PIECE_BYTES):
        yield read_back(raw[start : start + PIECE_BYTES]).numpy().data
