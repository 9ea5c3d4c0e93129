"""A file's pieces for `runtime.transfer.files`: their checksums, and as a program their sender.

    python pieces.py FOLDER MARK

The program prints the mark, and then answers each line `[NAME, OFFSET, SIZE]` on stdin with so many
bytes. It is sent alone, and so imports nothing of Gossamer.
"""

import hashlib
import json
import os
import struct
import sys
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO

_PIECE_BYTES = 1 << 20
_TENSOR_BYTES_MIN = 1 << 12  # a smaller one is not worth a checksum of its own
_HEADER_BYTES_MAX = 100_000_000  # of a safetensors file, by its format
_ZIP_ENTRY = struct.Struct("<26xHH")  # ends with the lengths of the name and of the extra field


def pieces_of(path: Path) -> list[tuple[int, int, str]]:
    """Return the offset, the size and the SHA-256 of each piece of a file."""

    def describe(span: tuple[int, int]) -> tuple[int, int, str]:
        start, end = span
        content = os.pread(file.fileno(), end - start, start)
        return start, end - start, hashlib.sha256(content).hexdigest()

    with path.open("rb") as file, ThreadPoolExecutor() as threads:  # as nothing travels meanwhile
        return list(threads.map(describe, pairwise(_borders_in(file))))


def _borders_in(file: BinaryIO) -> list[int]:
    """Return where pieces begin and end: at each tensor, whose pieces are thus alike anywhere."""
    tensors = list(tensors_in(file).values()) or _zip_entries_in(file)
    file_bytes = file.seek(0, os.SEEK_END)
    borders = {0, file_bytes}
    for offset, size in tensors:
        if size >= _TENSOR_BYTES_MIN and 0 <= offset <= file_bytes - size:
            borders.update((offset, offset + size))
    starts = [at for span in pairwise(sorted(borders)) for at in range(*span, _PIECE_BYTES)]
    return [*starts, file_bytes]


def tensors_in(file: BinaryIO) -> dict[str, tuple[int, int]]:
    """Return the offset and the size of each tensor; empty unless it is a safetensors file."""
    header_bytes = int.from_bytes(file.read(8), "little")
    if header_bytes > _HEADER_BYTES_MAX:
        return {}
    tensors = {}
    try:
        for name, entry in json.loads(file.read(header_bytes)).items():
            if name != "__metadata__":
                start, end = map(int, entry["data_offsets"])
                tensors[name] = (8 + header_bytes + start, end - start)
    except AttributeError, KeyError, TypeError, ValueError:
        return {}
    return tensors


def _zip_entries_in(file: BinaryIO) -> list[tuple[int, int]]:
    """Return the offset and the size of each entry of a zip file, such as `torch.save` writes."""
    spans = []
    try:
        for entry in zipfile.ZipFile(file).infolist():
            file.seek(entry.header_offset)
            lengths = _ZIP_ENTRY.unpack(file.read(_ZIP_ENTRY.size))
            spans.append((file.tell() + sum(lengths), entry.compress_size))
    except zipfile.BadZipFile, NotImplementedError, struct.error, ValueError:
        return []
    return spans


def _send(folder: str, mark: str) -> None:
    print(mark, flush=True)
    for line in sys.stdin:
        name, offset, size = json.loads(line)
        content = b""
        with suppress(OSError), Path(folder, name).open("rb") as file:
            content = os.pread(file.fileno(), size, offset)
        sys.stdout.buffer.write(content.ljust(size, b"\0"))  # its checksum shows what is missing
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    _send(*sys.argv[1:])
