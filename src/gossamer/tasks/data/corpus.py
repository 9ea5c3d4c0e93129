"""The documents to train on, in pieces: from files, or from a data set of Hugging Face's hub."""

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import IO

from gossamer.core.files.text_files import decode
from gossamer.errors import ConfigError, nearest
from gossamer.tasks.data.documents import Document, RowReader, advice_for_columns
from gossamer.tasks.data.files import (
    SUFFIXES,
    Format,
    format_of,
    open_text,
    reading,
    suffix_of,
    with_newlines,
)
from gossamer.tasks.data.tables import arrow_rows, csv_rows, json_rows, parquet_rows
from gossamer.tasks.data.tokenizer import library

_PIECE_BYTES = 1 << 16  # part of the token cache's format, as no token spans two such pieces
_OF_ARROW = (Format.PARQUET, Format.ARROW)
_ROWS = {
    Format.JSON: json_rows,
    Format.CSV: csv_rows,
    Format.PARQUET: parquet_rows,
    Format.ARROW: arrow_rows,
}


@dataclass(frozen=True, slots=True)
class Piece:
    """Part of a text, or a whole conversation.

    Args:
        text: may be empty.
        ends: whether the text ends with it.
        done: the share of the whole corpus that has been read, 0 to 1.
        continues: whether it was cut just anywhere, so that a token may reach into the next piece.
    """

    text: Document
    ends: bool
    done: float
    continues: bool = False


class Corpus(ABC):
    """Many texts, in an order."""

    _form: RowReader | None = None

    @property
    def unread(self) -> list[str]:
        """Return the columns that the pieces so far have nothing of."""
        return sorted(self._form.unread) if self._form else []

    @cached_property
    def kind(self) -> type[Document]:
        """Return the class of the first document, which all must have."""
        return type(next((piece.text for piece in self.pieces() if piece.text), ""))

    @abstractmethod
    def identity(self) -> str:
        """Return a string that identifies the texts, for the token cache."""

    @abstractmethod
    def pieces(self) -> Iterator[Piece]:
        """Yield the pieces of all texts. Raises `ConfigError` if one cannot be read."""


class TextFiles(Corpus):
    """Texts in files: a text file is one text, and so is each row of a table.

    Args:
        paths: the files, in the order in which they are read.
        column: the text column of tables; or the reader of their rows.
    """

    _form: RowReader

    def __init__(self, paths: Sequence[Path], column: str | RowReader) -> None:
        self.paths = list(paths)
        self._form = RowReader(column) if isinstance(column, str) else column

    @cached_property
    def _formats(self) -> list[Format]:
        return [format_of(path, self._form.column) for path in self.paths]

    @property
    def has_columns(self) -> bool:
        """Return whether any of the files needs to know which column has the text."""
        return any(kind is not Format.TEXT for kind in self._formats)

    def identity(self) -> str:
        """Digests of the files' contents, how they are read, and the column."""
        digests = [self._form.column if self.has_columns else ""]
        for path, kind in zip(self.paths, self._formats, strict=True):
            suffix = suffix_of(path)
            how = suffix if kind is SUFFIXES.get(suffix, Format.TEXT) else kind.value
            with reading(path), path.open("rb") as file:
                digests.append(how + hashlib.file_digest(file, "sha256").hexdigest())
        return " ".join(digests)

    def pieces(self) -> Iterator[Piece]:
        """Yield the pieces of all texts, file by file."""
        formats = self._formats  # first, as it names a file that cannot be opened
        sizes = [path.stat().st_size for path in self.paths]
        before = 0
        total = max(1, sum(sizes))
        unmixed = _Unmixed()
        for path, kind, size in zip(self.paths, formats, sizes, strict=True):
            with _opened(path, kind) as (file, position):
                if kind is Format.TEXT:
                    for text, ends, continues in _read_text(file):
                        unmixed.check(text, "it")
                        yield Piece(text, ends, (before + position()) / total, continues)
                else:
                    for row, where in _ROWS[kind](file, self._form):
                        document = self._form.document(row, where, has_schema=kind in _OF_ARROW)
                        unmixed.check(document, where)
                        yield Piece(document, True, (before + position()) / total)
            before += size


@contextmanager
def _opened(path: Path, kind: Format) -> Iterator[tuple[IO[bytes], Callable[[], int]]]:
    """Open a file as its format's reader needs it, with a function that returns the offset."""
    if kind in _OF_ARROW:
        with reading(path), path.open("rb") as file:
            yield file, file.tell
    else:
        with open_text(path) as opened:
            yield opened


def _read_text(file: IO[bytes]) -> Iterator[tuple[str, bool, bool]]:
    """Yield a text's pieces, whether each is the last, and whether it ends within a line."""
    piece = file.read(_PIECE_BYTES) + file.readline(_PIECE_BYTES)
    line = 1
    while piece:
        whole_lines = piece.endswith(b"\n")
        following = (file.read(_PIECE_BYTES) if whole_lines else b"") + file.readline(_PIECE_BYTES)
        continues = bool(following) and not whole_lines
        if continues:  # the last character may be incomplete, or the first half of "\r\n"
            last = next((n for n in (-1, -2, -3) if piece[n] & 0xC0 != 0x80), -4)
            piece, following = piece[:last], piece[last:] + following
        piece = with_newlines(piece)
        yield decode(piece, first_line=line), not following, continues
        line += piece.count(b"\n")
        piece = following


class _Unmixed:
    """Refuses texts among conversations, and conversations among texts."""

    def __init__(self) -> None:
        self._kind: str | None = None

    def check(self, document: Document, where: str) -> None:
        """Raise `ValueError` if a document is of another kind than those before it."""
        if not document:
            return
        kind = "text" if isinstance(document, str) else type(document).__name__.lower()
        if self._kind not in (None, kind):
            raise ValueError(
                f"{where} has a {kind}, after {self._kind}s; a run trains on one kind, so give "
                f"data that have no other"
            )
        self._kind = kind


class HubTexts(Corpus):
    """A data set of Hugging Face's hub, read by the library datasets, which keeps a copy.

    Args:
        name: the data set's name on the hub.
        subset: one of its subsets ("configurations"); None where it has one only.
        split: such as "train" or "train[:10%]".
        column: the text column; or the reader of its rows.

    Raises `ConfigError` where there is no such data set, subset, split or column.
    """

    _form: RowReader

    def __init__(
        self, name: str, *, subset: str | None, split: str, column: str | RowReader
    ) -> None:
        self._form = RowReader(column) if isinstance(column, str) else column
        datasets = library("datasets")
        try:
            rows = datasets.load_dataset(name, subset, split=split)
            found = self._form.columns(rows.column_names)
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"data {name!r}: there is no such file, and the hub's data set cannot be loaded: "
                f"{error}"
            ) from None
        if not found:
            column = self._form.column
            hint = advice_for_columns(rows.column_names) or nearest(column, rows.column_names)
            raise ConfigError(f"task.column: {name!r} has no {column!r}; {hint}")
        self._rows = rows.select_columns(found)
        self._name = name
        self._column = found[0]

    def identity(self) -> str:
        """The library's own fingerprint of these rows."""
        return f"{self._column} {self._rows._fingerprint}"

    def pieces(self) -> Iterator[Piece]:
        """Yield each row as one text."""
        unmixed = _Unmixed()
        with reading(Path(self._name)):
            for number, row in enumerate(self._rows, start=1):
                document = self._form.document(row, f"row {number}", has_schema=True)
                unmixed.check(document, f"row {number}")
                yield Piece(document, True, number / len(self._rows))
