"""Tensors on disk in the safetensors format, written straight from their memory.

The library's own writer builds the whole file in memory first; a worker with a model that fills its
host's memory has no room for that.
"""

from __future__ import annotations

import json
import os
import tempfile
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from gossamer.utils.stored_tensors import DTYPE_NAMES, StoredTensors
from gossamer.utils.tensors import raw_bytes

_ALIGNMENT = 8
_PIECE_BYTES = 4 << 20  # written at a time
_UNSYNCED_BYTES_MAX = 64 << 20  # one wait for the disk to take a whole file would look like a hang

CLOSES = ThreadPoolExecutor(1, thread_name_prefix="closes-files")
"""The thread that closes large unlinked files, which is slow: the system frees them meanwhile."""


def storable(tensor: Tensor) -> Tensor:
    """Return a tensor in a type that the format has: itself, or a copy in complex64 or fp32."""
    if tensor.dtype in DTYPE_NAMES:
        return tensor
    return tensor.to(torch.complex64 if tensor.is_complex() else torch.float32)


def write_tensors(path: Path, tensors: Mapping[str, Tensor]) -> int:
    """Write a file, wait until the disk has it, and return its CRC-32.

    Raises `OSError`; part of the file may be there.
    """
    # Largest elements first, so that each tensor lies at a multiple of its element's size.
    ordered = sorted(tensors.items(), key=lambda item: -item[1].element_size())
    header: dict[str, dict[str, object]] = {}
    offset = 0
    for name, tensor in ordered:
        end = offset + tensor.numel() * tensor.element_size()
        header[name] = {
            "dtype": DTYPE_NAMES[tensor.dtype],
            "shape": list(tensor.shape),
            "data_offsets": [offset, end],
        }
        offset = end
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    text = len(text).to_bytes(8, "little") + text
    checksum = zlib.crc32(text)
    with path.open("wb") as file:
        file.write(text)
        synced = 0
        for _, tensor in ordered:
            for piece in _pieces(tensor):
                file.write(piece)
                checksum = zlib.crc32(piece, checksum)
                if file.tell() - synced >= _UNSYNCED_BYTES_MAX:
                    file.flush()
                    os.fsync(file.fileno())
                    synced = file.tell()
        file.flush()
        os.fsync(file.fileno())
    return checksum


def _pieces(tensor: Tensor) -> Iterator[memoryview]:
    """Yield a tensor's bytes in host memory, piece by piece, so that writing has heartbeats."""
    raw = raw_bytes(tensor)
    for start in range(0, raw.numel(), _PIECE_BYTES):
        yield raw[start : start + _PIECE_BYTES].cpu().numpy().data


def _close(handle: int) -> None:
    CLOSES.submit(os.close, handle)


class TemporaryTensors:
    """Tensors in a temporary file without a name, which is deleted with this object.

    Args:
        folder: for the file; created if it is missing.
        tensors: functions that return the tensors; called and written one after the other.

    Raises `OSError` if the disk is full or cannot be written to.
    """

    def __init__(self, folder: Path, tensors: Sequence[Callable[[], Tensor]]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._handle, name = tempfile.mkstemp(".partial", ".aside-", folder)
        weakref.finalize(self, _close, self._handle).atexit = False
        Path(name).unlink()
        self._entries: list[tuple[torch.Size, torch.dtype, int]] = []  # shape, dtype, offset
        with open(self._handle, "wb", closefd=False) as file:
            for make in tensors:
                tensor = make()
                self._entries.append((tensor.shape, tensor.dtype, file.tell()))
                file.writelines(_pieces(tensor))

    def reads(self) -> list[Callable[[], Tensor]]:
        """Return a function for each tensor, which reads it."""
        return [partial(self.read, index) for index in range(len(self._entries))]

    def read(self, index: int) -> Tensor:
        """Return a tensor in newly allocated memory. Raises `OSError`."""
        shape, dtype, offset = self._entries[index]
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        memory = raw_bytes(tensor).numpy().data
        while memory:
            count = os.preadv(self._handle, [memory], offset)
            if count == 0:
                raise OSError("a temporary file of tensors has been truncated")
            memory = memory[count:]
            offset = offset + count
        return tensor


def read_tensors(path: Path) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors of a file, one in memory at a time. Raises `CheckpointError`."""
    yield from StoredTensors(path).items()
