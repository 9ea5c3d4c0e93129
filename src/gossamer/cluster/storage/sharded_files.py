"""Sharded tensors in files: each rank of a site writes and reads its own ranges of one file.

The file is the same as that of a single process, so any number of ranks can read it. The ranges of
a rank that does not see the file pass through the site's rank 0, a few megabytes at a time.
"""

import errno
import fcntl
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, reduce
from operator import xor
from pathlib import Path
from typing import IO, NamedTuple

import torch
from torch import Tensor

from gossamer.core.files.stored_tensors import identity_of, read_values
from gossamer.core.tensors.values import PIECE_BYTES, raw_bytes
from gossamer.notices import notify
from gossamer.training.sharding import LocalShard, ShardedTensor, ShardGroup, gathered, on_ranks
from gossamer.training.sharding.crc import PartialCrc, own_pieces

Located = Sequence[tuple[int, ShardedTensor]]
"""Tensors with their offsets in a file, ascending."""

UNSYNCED_BYTES_MAX = 64 << 20  # one wait for the disk to take a whole file would look like a hang
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)


class _Part(NamedTuple):
    """Some of a tensor's bytes: where the tensor lies in a file, and pieces with offsets in it."""

    offset: int
    num_bytes: int  # of the whole tensor
    pieces: Iterable[tuple[int, memoryview]]


def sync_unless_removed(file: IO[bytes]) -> None:
    """Wait until the disk has what was written. Raises `OSError` if the file was removed."""
    Path(file.name).stat()
    file.flush()
    os.fsync(file.fileno())


def write_shards(path: Path, tensors: Located) -> list[int]:
    """Write tensors to a file that has its final size, and wait until the disk has them.

    Returns the CRC-32 of each. Raises `OSError`.
    """
    group, name = tensors[0][1].group, str(path.absolute())
    blind = _blind_ranks(group, name, "r+b")
    shares = group.start(_write_own, name, tensors, blind).result()
    if blind:
        parts = (_relayed_part(offset, tensor, blind) for offset, tensor in tensors)
        shares.append(_write_parts(name, parts))
    return [reduce(xor, of_tensor) for of_tensor in zip(*shares, strict=True)]


def read_shards(path: Path, tensors: Located) -> None:
    """Overwrite tensors with the values in a file. Raises `OSError`."""
    group, name = tensors[0][1].group, str(path.absolute())
    blind = _blind_ranks(group, name, "rb")
    group.start(_read_own, name, tensors, blind).result()
    with path.open("rb") as file:
        for offset, piece in _relayed_pieces(tensors, blind):
            values = torch.empty(piece.shape, dtype=piece.dtype, device="cpu")
            read_values(file, offset, values)
            piece.copy_(values)


def _blind_ranks(group: ShardGroup, name: str, mode: str) -> list[int]:
    """Return the ranks that cannot open the file, or find another one under its name."""
    with Path(name).open(mode) as file:
        identity = identity_of(file.fileno())
    seen = group.start(_identity, name, mode).result()
    blind = tuple(rank for rank, theirs in enumerate(seen) if theirs != list(identity))
    if blind:
        _warn_of_relay(blind)
    return list(blind)


@cache  # once
def _warn_of_relay(ranks: tuple[int, ...]) -> None:
    notify(
        "folder_not_shared",
        f"rank {', '.join(map(str, ranks))} of this site cannot open the files in its folder, so "
        f"rank 0 writes and reads those parts; on a file system that all ranks share, saving and "
        f"loading are faster",
    )


def _relayed_pieces(tensors: Located, ranks: Sequence[int]) -> Iterator[tuple[int, Tensor]]:
    """Yield short views of all that these ranks hold, with their offsets in the file, ascending."""
    for offset, tensor in tensors:
        flat, size = tensor.view(-1), tensor.element_size()
        runs = [whole for rank in ranks for whole, _ in tensor.placement.runs(rank)]
        for run in sorted(runs, key=lambda run: run.start):
            count = PIECE_BYTES // size
            for start in range(run.start, run.stop, count):
                yield offset + start * size, flat[start : min(start + count, run.stop)]


def _relayed_part(offset: int, tensor: ShardedTensor, ranks: Sequence[int]) -> _Part:
    views = _relayed_pieces([(0, tensor)], ranks)
    pieces = ((within, raw_bytes(gathered(view)).numpy().data) for within, view in views)
    return _Part(offset, tensor.nbytes, pieces)


def _write_parts(name: str, parts: Iterable[_Part]) -> list[int]:
    """Write parts of tensors, and return each one's share of its tensor's CRC-32."""
    shares = []
    unsynced = 0
    with Path(name).open("r+b") as file:
        for part in parts:
            crc = PartialCrc()
            for within, piece in part.pieces:
                with _locked(file.fileno(), part.offset + within, len(piece)):
                    file.seek(part.offset + within)
                    file.write(piece)
                    file.flush()
                crc.add(within, piece)
                unsynced += len(piece)
                if unsynced >= UNSYNCED_BYTES_MAX:
                    sync_unless_removed(file)
                    unsynced = 0
            shares.append(crc.of_whole(part.num_bytes))
        os.fsync(file.fileno())
    return shares


@contextmanager
def _locked(descriptor: int, offset: int, num_bytes: int) -> Iterator[None]:
    """Lock a range of a file. Without that, NFS writes whole pages, over another rank's bytes."""
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX, num_bytes, offset)
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
        yield
        return
    try:
        yield
    finally:
        fcntl.lockf(descriptor, fcntl.LOCK_UN, num_bytes, offset)


# -------------------------------------------------------------------------------- on the ranks


@on_ranks
def _identity(group: ShardGroup, name: str, mode: str) -> list[int] | None:
    try:
        with Path(name).open(mode) as file:
            return list(identity_of(file.fileno()))
    except OSError:
        return None


@on_ranks
def _write_own(
    group: ShardGroup, name: str, shards: Sequence[tuple[int, LocalShard]], blind: Sequence[int]
) -> list[int]:
    if group.rank in blind:
        return [0] * len(shards)
    parts = (
        _Part(offset, shard.placement.numel * shard.local.itemsize, own_pieces(shard, group.rank))
        for offset, shard in shards
    )
    return _write_parts(name, parts)


@on_ranks
def _read_own(
    group: ShardGroup, name: str, shards: Sequence[tuple[int, LocalShard]], blind: Sequence[int]
) -> None:
    if group.rank in blind:
        return
    with Path(name).open("rb") as file:
        for offset, (placement, local) in shards:
            for whole, own in placement.runs(group.rank):
                read_values(file, offset + whole.start * local.element_size(), local[own])
