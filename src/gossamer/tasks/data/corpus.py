"""Texts to train on: plain text, JSON lines, Parquet, or a data set of Hugging Face's hub."""

from __future__ import annotations

import codecs
import gzip
import hashlib
import io
import json
import lzma
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from gossamer.errors import ConfigError, nearest
from gossamer.tasks.data.documents import Document, document_of
from gossamer.tasks.data.tokenizer import library
from gossamer.utils.text_files import decode

PACKED: dict[str, Any] = {".xz": lzma.open, ".gz": gzip.open}
JSON_LINES = (".jsonl", ".ndjson", ".json")
PARQUET = ".parquet"
TEXTS = (".txt", ".text", ".md")
_PIECE_BYTES = 1 << 16  # a long text goes to the tokenizer in pieces that end with a line
_ROWS = 1000
_EACH_LINE = "each line must be one object (`jq -c .[] FILE` writes those of a list so)"


@dataclass(frozen=True, slots=True)
class Piece:
    """Part of a text, or a whole conversation.

    Args:
        text: may be empty.
        ends: whether the text ends with it.
        done: the share of the whole corpus that has been read, 0 to 1.
    """

    text: Document
    ends: bool
    done: float


class Corpus(ABC):
    """Many texts, in an order."""

    @abstractmethod
    def identity(self) -> str:
        """Return a string that identifies the texts, for the token cache."""

    @abstractmethod
    def pieces(self) -> Iterator[Piece]:
        """Yield the pieces of all texts. Raises `ConfigError` if one cannot be read."""


@contextmanager
def open_text(path: Path) -> Iterator[tuple[IO[bytes], Callable[[], int]]]:
    """Open a text, which may be compressed (.xz, .gz), as UTF-8 without a byte-order mark.

    Also yields a function that returns the offset in the compressed file. Raises `ConfigError`
    where the file cannot be read or unpacked, and for every `ValueError` within.
    """
    try:
        with path.open("rb") as raw:
            if (packing := path.suffix.lower()) not in PACKED:
                yield _in_utf8(raw), raw.tell
                return
            with PACKED[packing](raw) as file:
                yield _in_utf8(file), raw.tell
    except (lzma.LZMAError, gzip.BadGzipFile, zlib.error, EOFError) as error:
        raise ConfigError(f"data {str(path)!r} cannot be unpacked: {error}") from None
    except (OSError, ValueError) as error:
        raise ConfigError(f"data {str(path)!r} cannot be read: {error}") from None


def _in_utf8(file: IO[bytes]) -> IO[bytes]:
    """Return the text in a file without its byte-order mark; from UTF-16 it is converted."""
    start = file.read(4)
    encoding = json.detect_encoding(start)
    if encoding.startswith("utf-8"):
        file.seek(len(codecs.BOM_UTF8) if encoding == "utf-8-sig" else 0)
        return file
    return io.BytesIO(decode(start + file.read(), encoding).encode())


def kind_of(path: Path) -> str:
    """Return a file's suffix in lower case, ignoring that of its compression."""
    suffix = path.suffix.lower()
    return Path(path.stem).suffix.lower() if suffix in PACKED else suffix


def find_texts(path: Path) -> list[Path]:
    """Return `[path]` for a file, or all text files below a folder, sorted by name.

    Raises `ConfigError` where there are none.
    """
    if path.is_file():
        return [path]
    kinds = (*JSON_LINES, PARQUET, *TEXTS)
    found = [p for p in sorted(path.rglob("*")) if p.is_file() and kind_of(p) in kinds]
    found = [p for p in found if not any(part[0] == "." for part in p.relative_to(path).parts)]
    if not found:
        raise ConfigError(f"the folder {str(path)!r} has no files that end in {', '.join(kinds)}")
    return found


class TextFiles(Corpus):
    """Texts in files: a text file is one text, a JSON line or a row of Parquet another.

    Args:
        paths: in the order in which they are read.
        column: of JSON lines and Parquet, with the text.
    """

    def __init__(self, paths: Sequence[Path], column: str) -> None:
        self.paths = list(paths)
        self._column = column

    @property
    def has_columns(self) -> bool:
        """Return whether any of the files needs to know which column has the text."""
        return any(kind_of(path) in (*JSON_LINES, PARQUET) for path in self.paths)

    def identity(self) -> str:
        """Digests of the files' contents, and the column."""
        digests = [self._column if self.has_columns else ""]
        for path in self.paths:
            with path.open("rb") as file:
                digests.append(kind_of(path) + hashlib.file_digest(file, "sha256").hexdigest())
        return " ".join(digests)

    def pieces(self) -> Iterator[Piece]:
        """Yield the pieces of all texts, file by file."""
        sizes = [path.stat().st_size for path in self.paths]
        before = 0
        total = max(1, sum(sizes))
        for path, size in zip(self.paths, sizes, strict=True):
            for text, ends, read in self._read(path, size):
                yield Piece(text, ends, (before + read) / total)
            before += size

    def _read(self, path: Path, size: int) -> Iterator[tuple[Document, bool, int]]:
        """Pieces of text, whether each ends one, and the bytes of the file that are read."""
        if kind_of(path) == PARQUET:
            yield from self._read_parquet(path, size)
            return
        read = self._read_lines if kind_of(path) in JSON_LINES else _read_text
        with open_text(path) as (file, position):
            for text, ends in read(file):
                yield text, ends, position()

    def _read_lines(self, file: IO[bytes]) -> Iterator[tuple[Document, bool]]:
        for number, line in enumerate(file, start=1):
            if not line.strip():
                continue
            try:
                row = json.loads(line)
            except ValueError as error:
                decode(line, first_line=number)  # says more where the encoding is the cause
                raise ValueError(f"line {number} is no JSON ({error}); {_EACH_LINE}") from None
            if not isinstance(row, dict):
                raise ValueError(f"line {number} is no JSON object; {_EACH_LINE}")
            yield document_of(row, self._column, f"line {number}"), True

    def _read_parquet(self, path: Path, size: int) -> Iterator[tuple[Document, bool, int]]:
        parquet = library("pyarrow.parquet")
        try:
            with parquet.ParquetFile(path) as file:
                check_column(self._column, file.schema_arrow.names, str(path))
                done = 0
                for batch in file.iter_batches(_ROWS, columns=[self._column]):
                    done += len(batch)
                    read = size * done // file.metadata.num_rows
                    for value in batch.column(0).to_pylist():
                        row = {self._column: value}
                        yield document_of(row, self._column, f"a row before {done}"), True, read
        except ConfigError:
            raise
        except (OSError, ValueError) as error:  # pyarrow's errors are ValueErrors
            raise ConfigError(f"data {str(path)!r} cannot be read: {error}") from None


def _read_text(file: IO[bytes]) -> Iterator[tuple[str, bool]]:
    piece = file.read(_PIECE_BYTES) + file.readline()
    line = 1
    while piece:
        following = file.read(_PIECE_BYTES) + file.readline()
        yield decode(piece, first_line=line).replace("\r\n", "\n"), not following
        line += piece.count(b"\n")
        piece = following


class HubTexts(Corpus):
    """A data set of Hugging Face's hub, read by the library datasets, which keeps a copy.

    Args:
        name: on the hub.
        subset: of its subsets ("configurations"); None where it has one only.
        split: such as "train" or "train[:10%]".
        column: with the text.

    Raises `ConfigError` where there is no such data set, subset, split or column.
    """

    def __init__(self, name: str, *, subset: str | None, split: str, column: str) -> None:
        datasets = library("datasets")
        try:
            self._rows = datasets.load_dataset(name, subset, split=split)
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"data {name!r}: there is no such file, and the hub's data set cannot be loaded: "
                f"{error}"
            ) from None
        check_column(column, self._rows.column_names, name)
        self._rows = self._rows.select_columns([column])
        self._column = column

    def identity(self) -> str:
        """The library's own fingerprint of these rows."""
        return f"{self._column} {self._rows._fingerprint}"

    def pieces(self) -> Iterator[Piece]:
        """Yield each row as one text."""
        for number, row in enumerate(self._rows, start=1):
            try:
                text = document_of(row, self._column, f"row {number}")
            except ValueError as error:
                raise ConfigError(f"data: {error}") from None
            yield Piece(text, True, number / len(self._rows))


def check_column(column: str, known: Sequence[str], where: str) -> None:
    """Raise `ConfigError` where there is no such column."""
    if column not in known:
        raise ConfigError(f"task.column: {where!r} has no {column!r}; {nearest(column, known)}")
