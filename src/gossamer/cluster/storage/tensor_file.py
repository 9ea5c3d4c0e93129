"""Tensors on disk in the safetensors format, written straight from their memory.

The library's own writer builds the whole file in memory first; a worker with a model that fills its
host's memory has no room for that. Sharded tensors are written and read by their ranks.
"""

import json
import os
import tempfile
import uuid
import weakref
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.cluster.storage.sharded_files import (
    UNSYNCED_BYTES_MAX,
    read_shards,
    sync_unless_removed,
    write_shards,
)
from gossamer.core.files.stored_tensors import DTYPE_NAMES, StoredTensors
from gossamer.core.process.finalizer_thread import FinalizerThread
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import as_one_call, host_pieces, raw_bytes
from gossamer.errors import RunFailed
from gossamer.training.sharding import (
    LocalShard,
    Placement,
    ShardedTensor,
    ShardGroup,
    call,
    on_ranks,
)
from gossamer.training.sharding.crc import PartialCrc

_ALIGNMENT = 8

CLOSES = FinalizerThread("closes-files")
"""The thread that closes large unlinked files, which is slow: the system frees them meanwhile."""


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
                if unsynced >= UNSYNCED_BYTES_MAX:
                    sync_unless_removed(file)
                    unsynced = 0
                beat()
        if sharded:
            file.truncate()
        file.flush()
        os.fsync(file.fileno())
    if sharded:
        checksums.update(zip(sharded, write_shards(path, list(sharded.values())), strict=True))
    pieces = [(_num_bytes(tensor), checksums[name]) for name, tensor in ordered.items()]
    return Checksums(file_checksum(header, pieces), checksums)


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


def file_checksum(header: bytes, tensors: Iterable[tuple[int, int]]) -> int:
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
            read_shards(stored.path, list(sharded.values()))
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
            return call(self._group, _read_own, self._name, position, placement).view(shape)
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
def _read_own(group: ShardGroup, name: str, index: int, placement: Placement) -> LocalShard:
    return LocalShard(placement, group.kept[name].read(index))


@on_ranks
def _forget(group: ShardGroup, name: str) -> None:
    group.kept.pop(name, None)
