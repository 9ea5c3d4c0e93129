"""Tensors on disk in the safetensors format, written straight from their memory.

The library's own writer builds the whole file in memory first; a worker with a model that fills its
host's memory has no room for that.

Sharded tensors are written and read by their ranks: each has its own ranges of one file. That file
is the same as that of a single process, so any number of ranks can read it. The ranges of a rank
that does not see the file pass through the site's rank 0, a few megabytes at a time.

A restart often needs only some tensors, and a disk takes minutes for a large checkpoint. So its
`state.json` has the CRC-32 of each tensor, and `CheckedTensors` verifies them one by one as they
are read. Together with the file's header these must give the CRC-32 of the whole file, which
verifies the header too. If they do not, or if the checkpoint has none, the whole file is verified
first.
"""

import errno
import fcntl
import json
import os
import tempfile
import uuid
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial, reduce
from operator import xor
from pathlib import Path
from typing import IO, Any, NamedTuple

import torch
from torch import Tensor

from gossamer.core.files.checkpoint_folders import Damaged, check_file, file_checksums
from gossamer.core.files.stored_tensors import DTYPE_NAMES, StoredTensors, identity_of, read_values
from gossamer.core.process.finalizer_thread import FinalizerThread
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import PIECE_BYTES, as_one_call, host_pieces, raw_bytes
from gossamer.errors import RunFailed
from gossamer.notices import notify
from gossamer.training.sharding import (
    LocalShard,
    Placement,
    ShardedTensor,
    ShardGroup,
    call,
    gathered,
    on_ranks,
)
from gossamer.training.sharding.crc import PartialCrc, crc32, own_pieces

Located = Sequence[tuple[int, ShardedTensor]]
"""Tensors with their offsets in a file, ascending."""

_UNSYNCED_BYTES_MAX = 64 << 20  # one wait for the disk to take a whole file would look like a hang
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)
_ALIGNMENT = 8

CLOSES = FinalizerThread("closes-files")
"""The thread that closes large unlinked files, which is slow: the system frees them meanwhile."""
TENSOR_CHECKSUMS = "tensor_checksums"  # in `state.json`: by file, and by the tensor's name


class _Part(NamedTuple):
    """Some of a tensor's bytes: where the tensor lies in a file, and pieces with offsets in it."""

    offset: int
    num_bytes: int  # of the whole tensor
    pieces: Iterable[tuple[int, memoryview]]


def _sync_unless_removed(file: IO[bytes]) -> None:
    """Wait until the disk has what was written. Raises `OSError` if the file was removed."""
    Path(file.name).stat()
    file.flush()
    os.fsync(file.fileno())


def _write_shards(path: Path, tensors: Located) -> list[int]:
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


def _read_shards(path: Path, tensors: Located) -> None:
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
                if unsynced >= _UNSYNCED_BYTES_MAX:
                    _sync_unless_removed(file)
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


def storable(tensor: Tensor) -> Tensor:
    """Return a tensor in a type that the format has: itself, or a copy in complex64 or fp32."""
    if tensor.dtype in DTYPE_NAMES:
        return tensor
    if tensor.is_quantized:
        return tensor.dequantize()
    return tensor.to(torch.complex64 if tensor.is_complex() else torch.float32)


class Checksums(NamedTuple):
    """The CRC-32 of a whole file, and that of each tensor in it, by name."""

    file: int
    tensors: Mapping[str, int]


def write_tensors(
    path: Path, tensors: Mapping[str, Tensor], values: Callable[[str], Tensor] | None = None
) -> int:
    """Write a file, wait until the disk has it, and return its CRC-32.

    Args:
        values: makes each tensor on the meta device when it is due, from its name.

    Raises `OSError`; part of the file may be there.
    """
    return write_with_checksums(path, tensors, values).file


@as_one_call
def write_with_checksums(
    path: Path, tensors: Mapping[str, Tensor], values: Callable[[str], Tensor] | None = None
) -> Checksums:
    """Do as `write_tensors` does, and return the checksums of the tensors too."""
    # Largest elements first, so that each tensor lies at a multiple of its element's size.
    ordered = dict(sorted(tensors.items(), key=lambda item: -item[1].element_size()))
    header = _header_of(ordered)
    checksums = dict.fromkeys(ordered, 0)
    sharded = {}
    with path.open("wb") as file:
        file.write(header)
        unsynced = 0
        for name, tensor in ordered.items():
            if isinstance(tensor, ShardedTensor):
                sharded[name] = file.tell(), tensor
                file.seek(tensor.nbytes, os.SEEK_CUR)
                continue
            for piece in host_pieces(values(name) if values and tensor.is_meta else tensor):
                checksums[name] = zlib.crc32(piece, checksums[name])
                unsynced += file.write(piece)
                if unsynced >= _UNSYNCED_BYTES_MAX:
                    _sync_unless_removed(file)
                    unsynced = 0
                beat()
        if sharded:
            file.truncate()
        file.flush()
        os.fsync(file.fileno())
    if sharded:
        checksums.update(zip(sharded, _write_shards(path, list(sharded.values())), strict=True))
    pieces = [(_num_bytes(tensor), checksums[name]) for name, tensor in ordered.items()]
    return Checksums(_file_checksum(header, pieces), checksums)


def _num_bytes(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def _header_of(tensors: Mapping[str, Tensor]) -> bytes:
    entries: dict[str, dict[str, object]] = {}
    offset = 0
    for name, tensor in tensors.items():
        end = offset + _num_bytes(tensor)
        entries[name] = {
            "dtype": DTYPE_NAMES[tensor.dtype],
            "shape": list(tensor.shape),
            "data_offsets": [offset, end],
        }
        offset = end
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    return len(text).to_bytes(8, "little") + text


def _file_checksum(header: bytes, tensors: Iterable[tuple[int, int]]) -> int:
    """Return a file's CRC-32 from its header, and the size and CRC-32 of each tensor in turn."""
    crc = PartialCrc()
    crc.add(0, header)
    end = len(header)
    for num_bytes, checksum in tensors:
        end += num_bytes
        crc.add_checksum(end, checksum)
    return crc.of_whole(end)


def read_into(stored: StoredTensors, targets: Mapping[str, Tensor]) -> None:
    """Overwrite plain or sharded tensors with the stored ones of their names, which they must fit.

    Raises `CheckpointError`.
    """
    sharded = {}
    for name in sorted(targets, key=stored.offset):
        if isinstance(target := targets[name], ShardedTensor):
            sharded[name] = stored.offset(name), target
        else:
            stored.read_into(name, target)
    if sharded:
        with stored.opened():
            _read_shards(stored.path, list(sharded.values()))
    for name in sharded:
        stored.check(name, targets[name])


def _close(handle: int) -> None:
    CLOSES.put(partial(os.close, handle))


class _Entry(NamedTuple):
    """A tensor in `TemporaryTensors`; `position` is its offset, or its index on the ranks."""

    shape: torch.Size
    dtype: torch.dtype
    position: int
    placement: Placement | None = None


class TemporaryTensors:
    """Tensors in a temporary file without a name, which is deleted with this object.

    Each rank keeps its part of sharded tensors in such a file of its own.

    Args:
        folder: where the file is written; created if it is missing.
        tensors: functions that return the tensors; called and written one after the other.

    Raises `OSError` if the disk is full or cannot be written to.
    """

    def __init__(self, folder: Path, tensors: Sequence[Callable[[], Tensor]]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._handle, name = tempfile.mkstemp(".partial", ".aside-", folder)
        CLOSES.start()
        weakref.finalize(self, _close, self._handle).atexit = False
        Path(name).unlink()
        self._folder = str(folder.absolute())
        self._name = uuid.uuid4().hex  # of the ranks' files, in `ShardGroup.kept`
        self._group: ShardGroup | None = None
        self._entries: list[_Entry] = []
        for make in tensors:
            self.append(make())

    def append(self, tensor: Tensor) -> None:
        """Write another tensor. Raises `OSError`."""
        if not isinstance(tensor, ShardedTensor):
            with open(self._handle, "ab", closefd=False) as file:
                self._entries.append(_Entry(tensor.shape, tensor.dtype, file.tell()))
                file.writelines(host_pieces(tensor))
            return
        if self._group is None:
            self._group = tensor.group
            weakref.finalize(self, _release, self._group, self._name).atexit = False
        index, *_ = self._group.call(_append_own, self._name, self._folder, tensor)
        self._entries.append(_Entry(tensor.shape, tensor.dtype, index, tensor.placement))

    def __len__(self) -> int:
        return len(self._entries)

    def reads(self) -> list[Callable[[], Tensor]]:
        """Return a function for each tensor, which reads it."""
        return [partial(self.read, index) for index in range(len(self))]

    def read(self, index: int) -> Tensor:
        """Return a tensor in newly allocated host memory. Raises `OSError`."""
        shape, dtype, position, placement = self._entries[index]
        if placement is not None:
            assert self._group is not None
            return call(self._group, _read_kept, self._name, position, placement).view(shape)
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        memory = raw_bytes(tensor).numpy().data
        while memory:
            count = os.preadv(self._handle, [memory], position)
            if count == 0:
                raise OSError("a temporary file of tensors has been truncated")
            memory = memory[count:]
            position += count
        return tensor


def _release(group: ShardGroup, name: str) -> None:
    """Have the ranks delete their files; in another thread, as this one may be within a call."""

    def release() -> None:
        with suppress(RunFailed):  # the site has ended, and its files with it
            group.call(_forget, name)

    CLOSES.put(release)


@on_ranks
def _append_own(group: ShardGroup, name: str, folder: str, shard: LocalShard) -> int:
    """Write a rank's part, in the folder if its machine has that, and return its index."""
    if name not in group.kept:
        own = Path(folder if Path(folder).is_dir() else tempfile.gettempdir())
        group.kept[name] = TemporaryTensors(own, ())
    file: TemporaryTensors = group.kept[name]
    file.append(shard.local)
    return len(file) - 1


@on_ranks
def _read_kept(group: ShardGroup, name: str, index: int, placement: Placement) -> LocalShard:
    return LocalShard(placement, group.kept[name].read(index))


@on_ranks
def _forget(group: ShardGroup, name: str) -> None:
    group.kept.pop(name, None)


class CheckedTensors(StoredTensors):
    """The tensors of a file in the checkpoint with this `document`.

    Raises `Damaged`, as do look-ups. A target of `read_into` then holds damaged values.
    """

    def __init__(self, path: Path, document: Mapping[str, Any]) -> None:
        super().__init__(path)
        self._checksums: Mapping[str, int] = document.get(TENSOR_CHECKSUMS, {}).get(path.name, {})
        expected = file_checksums(path.parent).get(path.name)  # the first release wrote none
        if expected is not None and self._implied_checksum() != expected:
            self._checksums = {}
            check_file(path, expected)

    def _implied_checksum(self) -> int | None:
        """Return the file's CRC-32 if its tensors are whole; None if they have no checksums."""
        if self._checksums.keys() != self.keys():
            return None
        with self.opened() as file:
            header = file.read(self.header_bytes)
        pieces = []
        for name in sorted(self, key=self.offset):
            shape, dtype = self.form(name)
            pieces.append((shape.numel() * dtype.itemsize, self._checksums[name]))
        return _file_checksum(header, pieces)

    def check(self, name: str, values: Tensor) -> None:
        if self._checksums and crc32(values) != self._checksums[name]:
            raise Damaged(f"{self.path} is damaged: the checksum of {name!r} is wrong")
