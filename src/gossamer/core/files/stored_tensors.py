"""Safetensors files: read without mapping them, and written atomically without a copy in memory.

The library's tensors keep their file mapped for as long as they live. NFS cannot remove the folder
of such a file, and ends the process with SIGBUS if another client has removed it.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from io import BufferedReader
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from gossamer.core.files.atomic import replaced_atomically
from gossamer.core.files.checkpoint_folders import Damaged
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import PIECE_BYTES

DTYPE_NAMES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
    torch.uint16: "U16",
    torch.uint32: "U32",
    torch.uint64: "U64",
    torch.complex64: "C64",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
}
_DTYPES = {name: dtype for dtype, name in DTYPE_NAMES.items()}
_BUFFER_BYTES = 4096  # Python's default would read 128 KiB for a header or a small tensor


class StoredTensors(Mapping[str, Tensor]):
    """The tensors of a file. Each look-up reads one into new memory; the file is closed in between.

    Raises `Damaged`, as do look-ups, if the file cannot be read or has been replaced.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            # `safe_open` checks the header.
            with safe_open(path, framework="numpy"), path.open("rb", _BUFFER_BYTES) as file:
                header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
                self.header_bytes = file.tell()
                self._identity = identity_of(file.fileno())
        except (OSError, SafetensorError) as error:
            raise Damaged(f"{path} cannot be read: {error}") from None
        header.pop("__metadata__", None)
        if unknown := {entry["dtype"] for entry in header.values()} - _DTYPES.keys():
            raise Damaged(f"{path} cannot be read: it has tensors of type {min(unknown)}")
        self._entries = dict(sorted(header.items()))

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, name: object) -> bool:
        return name in self._entries

    def __getitem__(self, name: str) -> Tensor:
        shape, dtype = self.form(name)
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        self.read_into(name, tensor)
        return tensor

    def form(self, name: str) -> tuple[torch.Size, torch.dtype]:
        """Return the shape and the type of a stored tensor."""
        entry = self._entries[name]
        return torch.Size(entry["shape"]), _DTYPES[entry["dtype"]]

    def offset(self, name: str) -> int:
        """Return where a tensor's values begin in the file."""
        return self.header_bytes + int(self._entries[name]["data_offsets"][0])

    def fits(self, name: str, target: Tensor) -> bool:
        """Return whether a stored tensor has the shape and the type of `target`."""
        return self.form(name) == (target.shape, target.dtype)

    def read_into(self, name: str, target: Tensor) -> None:
        """Overwrite a tensor that `fits`, on any device, a few megabytes at a time."""
        if not target.is_contiguous():
            target.copy_(self[name])
            return
        with self.opened() as file:
            read_values(file, self.offset(name), target.detach().view(-1))
        self.check(name, target)

    def check(self, name: str, values: Tensor) -> None:
        """Verify a tensor that was just read; a plain file has no checksums to do that with."""

    @contextmanager
    def opened(self) -> Iterator[BufferedReader]:
        """Yield the open file; an `OSError` in the block becomes a `Damaged`."""
        try:
            with self.path.open("rb", _BUFFER_BYTES) as file:
                assert isinstance(file, BufferedReader)
                if identity_of(file.fileno()) != self._identity:
                    raise OSError("it has changed while it was read")
                yield file
        except OSError as error:
            raise Damaged(f"{self.path} cannot be read: {error}") from None


def read_values(file: BufferedReader, offset: int, flat: Tensor) -> None:
    """Overwrite a vector on any device with the bytes at `offset`. Raises `OSError`."""
    count = PIECE_BYTES // flat.element_size()
    buffer = torch.empty(min(count, len(flat)), dtype=flat.dtype, device="cpu")
    file.seek(offset)
    for start in range(0, len(flat), count):
        piece = buffer[: len(flat) - start]
        if file.readinto(piece.view(torch.uint8).numpy().data) != piece.nbytes:
            raise OSError("it ends too early")
        flat[start : start + count].copy_(piece)
        beat()


def identity_of(descriptor: int) -> tuple[int, int]:
    """Return the size and the time of an open file, which tell it from others of its name."""
    about = os.fstat(descriptor)
    return about.st_size, about.st_mtime_ns


def save_atomically(
    path: Path, tensors: dict[str, Tensor], metadata: dict[str, str] | None = None
) -> None:
    """Replace `path` by a file of contiguous tensors in host memory. Raises `OSError`."""
    with replaced_atomically(path) as temporary:
        temporary.touch()
        usual_mode = temporary.stat().st_mode  # the library makes its files private
        try:
            save_file(tensors, temporary, metadata)
        except SafetensorError as error:  # such as a full disk
            raise OSError(str(error)) from None
        temporary.chmod(usual_mode)
