"""Opens a data file as a stream of UTF-8, whatever its compression and encoding."""

import bz2
import codecs
import gzip
import io
import json
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import IO, Any

from gossamer.errors import ConfigError

_BLOCK_BYTES = 1 << 14


def _open_zstd(file: IO[bytes]) -> Any:
    """Open a file of zstd. The module is imported here, as some builds of Python lack it."""
    try:
        from compression import zstd
    except ImportError:
        raise ValueError("this Python was built without zstd; unpack the file") from None

    def blocks() -> Iterator[bytes]:
        unpacked = zstd.open(file)
        try:
            yield from iter(lambda: unpacked.read(_BLOCK_BYTES), b"")
        except zstd.ZstdError as error:
            raise OSError(str(error)) from None

    return io.BufferedReader(_BlockFile(blocks()))


# By suffix: the first bytes of such a file, and what opens it.
PACKED: dict[str, tuple[bytes, Callable[[IO[bytes]], Any]]] = {
    ".gz": (rb"\x1f\x8b", gzip.open),
    ".bz2": (rb"BZh\d1AY&SY", bz2.open),
    ".xz": (rb"\xfd7zXZ\x00", lzma.open),
    ".zst": (rb"\x28\xb5\x2f\xfd", _open_zstd),
    ".zstd": (rb"\x28\xb5\x2f\xfd", _open_zstd),
}
# First bytes of files that are mistaken for texts, and what to do about them.
_NO_TEXTS = {
    rb".{257}ustar(\x00|  \x00)": "a tar archive; unpack it, and give the folder",
    rb"PK\x03\x04": "a zip archive or a workbook; unpack it, or save the table as CSV in UTF-8",
    rb"7z\xbc\xaf|Rar!\x1a|\x04\x22\x4d\x18": "packed with 7z, rar or lz4; unpack it",
    b"|".join(magic for magic, _ in PACKED.values()): "packed twice; unpack it",
    rb"\xd0\xcf\x11\xe0": "a file of Excel or Word; save it as CSV or text in UTF-8",
    rb"%PDF-\d": "a PDF; save its text in UTF-8",
    rb"SQLite format 3\x00": "an SQLite database; export the table as CSV",
    rb"PAR1\x15|ARROW1\x00|\xff{4}": 'Parquet or Arrow, which task.name = "causal_lm" reads, if '
    "it is not packed",
    rb"version https://git-lfs\.": "a pointer of Git LFS; get the file with `git lfs pull`",
    rb".{0,1024}\x00{8}": "binary, and no text",
}


@contextmanager
def reading(path: Path) -> Iterator[None]:
    """Turn what goes wrong in reading a file into a `ConfigError` with its name."""
    try:
        yield
    except ConfigError:
        raise
    except (OSError, ValueError) as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"data {str(path)!r} cannot be read: {reason}") from None
    except MemoryError:
        raise ConfigError(
            f"data {str(path)!r} cannot be read: a record of it does not fit into the memory; "
            f"divide it"
        ) from None


@contextmanager
def open_text(path: Path) -> Iterator[tuple[IO[bytes], Callable[[], int]]]:
    """Open a text, which may be compressed, as UTF-8 without a byte-order mark.

    Also yields a function that returns the offset in the compressed file. Raises `ConfigError`
    where the file cannot be read or unpacked, and for every `ValueError` within.
    """
    with reading(path), path.open("rb") as raw:
        yield io.BufferedReader(_BlockFile(_in_utf8(_unpacked(path, raw))), _BLOCK_BYTES), raw.tell


def _unpacked(path: Path, raw: IO[bytes]) -> Iterator[bytes]:
    """Yield a file's blocks. Its first bytes say how it is packed, or else its suffix."""
    start = raw.read(16)
    raw.seek(0)
    unpack = next((one for magic, one in PACKED.values() if re.match(magic, start)), None)
    if unpack is None and path.suffix.lower() in PACKED:
        _refuse_other_files(raw.read(_BLOCK_BYTES))
        raw.seek(0)
        _, unpack = PACKED[path.suffix.lower()]
    file = raw if unpack is None else unpack(raw)
    try:
        yield from iter(lambda: file.read(_BLOCK_BYTES), b"")
    except (lzma.LZMAError, zlib.error, EOFError, OSError) as error:
        if unpack is None:
            raise
        raise ConfigError(f"data {str(path)!r} cannot be unpacked: {error}") from None


def _refuse_other_files(start: bytes) -> None:
    for magic, kind in _NO_TEXTS.items():
        if re.match(magic, start, re.DOTALL):
            raise ValueError(f"it is {kind}")


def _in_utf8(blocks: Iterator[bytes]) -> Iterator[bytes]:
    start = next(blocks, b"")
    _refuse_other_files(start)
    encoding = json.detect_encoding(start)
    if encoding.startswith("utf-8"):
        yield start.removeprefix(codecs.BOM_UTF8)
        yield from blocks
        return
    try:
        for text in codecs.iterdecode(chain([start], blocks), encoding):
            yield text.encode()
    except UnicodeDecodeError as error:
        raise ValueError(
            f"it begins like {encoding.upper()} but is not ({error.reason}); save the file as text "
            f"in UTF-8"
        ) from None


class _BlockFile(io.RawIOBase):
    """Blocks of bytes as a file."""

    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks = filter(None, blocks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._blocks, b""))
        size = min(len(buffer), len(rest))
        buffer[:size] = rest[:size]
        self._rest = rest[size:]
        return size


def with_newlines(content: bytes) -> bytes:
    """Return a text with the line ends of Windows and the old Mac OS as "\\n"."""
    return content.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
