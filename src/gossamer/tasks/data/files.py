"""Data files of texts: which of a folder or a glob are read, in which format, and how they open.

A file opens as a stream of UTF-8, whatever its compression and encoding. For the files that are not
trained on, `select_files` says why.
"""

import bz2
import codecs
import glob
import gzip
import io
import json
import lzma
import os
import re
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from itertools import chain
from pathlib import Path
from typing import IO, Any

from gossamer.errors import ConfigError
from gossamer.tasks.data.documents import RowReader

_BLOCK_BYTES = 1 << 14
_SNIFFED_BYTES = 1 << 16
_NAMED_MAX = 5  # files of one kind that a message names
# The words by which Hugging Face's libraries know a split.
_SPLIT = re.compile(
    r"(?<![^-._0-9])(train(?:ing)?|valid(?:ation)?|val|dev|test(?:ing)?|eval(?:uation)?)(?![^-._0-9])"
)
_SHARD = re.compile(r"-\d{5}-of-(\d{5})")
_METADATA = re.compile(r"dataset_(infos?|dict)\.json|dataset-metadata\.json|metadata\.[ct]sv")
_BESIDE_DATASET_INFO = re.compile(r"state\.json|cache-\w+\.arrow")  # of `save_to_disk` and `map`
_ABOUT = re.compile(
    r"(readme|licen[cs]e|copying|notice|changelog|citation|requirements)([-_.]\w+)?\.(md|txt)",
    re.IGNORECASE,
)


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


class Format(Enum):
    """A format of data files. All but plain text are tables."""

    TEXT = "plain text"
    JSON = "JSON"
    CSV = "CSV"
    PARQUET = "Parquet"
    ARROW = "Arrow"


SUFFIXES = {
    **dict.fromkeys((".txt", ".text", ".md"), Format.TEXT),
    **dict.fromkeys((".jsonl", ".json", ".ndjson", ".jl", ".jsonlines", ".ldjson"), Format.JSON),
    **dict.fromkeys((".csv", ".tsv", ".tab", ".psv"), Format.CSV),
    **dict.fromkeys((".parquet", ".parq", ".pq"), Format.PARQUET),
    **dict.fromkeys((".arrow", ".feather"), Format.ARROW),
}


def suffix_of(path: Path) -> str:
    """Return a file's suffix in lower case, ignoring that of its compression."""
    suffix = path.suffix.lower()
    return Path(path.stem).suffix.lower() if suffix in PACKED else suffix


def format_of(path: Path, column: str) -> Format:
    """Return a file's format: by its suffix if that is a table's, else by its first bytes.

    Raises `ConfigError` for a file that is neither text nor table, such as an archive.
    """
    with reading(path), path.open("rb") as raw:
        start = raw.read(8)
    if start.startswith(b"PAR1\x15"):
        return Format.PARQUET
    if start.startswith((b"ARROW1\0", b"\xff" * 4)):
        return Format.ARROW
    with open_text(path) as (file, _):
        text = file.read(_SNIFFED_BYTES).decode(errors="replace").lstrip()
        named = SUFFIXES.get(suffix_of(path))
        if named not in (None, Format.TEXT):
            return named
        if _is_json(text, RowReader(column), any_rows=named is None):
            return Format.JSON
        return Format.CSV if _has_header(text, column) else Format.TEXT


def _is_json(text: str, form: RowReader, *, any_rows: bool) -> bool:
    """Return whether a text begins with an object that has the column, or with any object."""
    if not (opening := re.match(r'(\[\s*)?(?=\{\s*"[^"]*"\s*:)', text)):
        return False
    if any_rows:
        return True
    try:
        row, _ = json.JSONDecoder().raw_decode(text, opening.end())
    except ValueError, RecursionError:  # or it is longer than what was read
        return f'"{form.column}":' in text and len(text.splitlines()) == 1
    return form.knows(row)


def _has_header(text: str, column: str) -> bool:
    """Return whether the first line is names, with the column among them: Excel's .txt has that."""
    line = re.split("[\r\n]", text, maxsplit=1)[0].replace('"', "")
    names = line.split("\t") if "\t" in line or " " in line else re.split("[,;|]", line)
    return len(names) > 1 and column.casefold() in map(str.casefold, names)


@dataclass
class DataFiles:
    """The files that `task.data` stands for.

    Args:
        root: the folder from which messages name them.
        files: those that are read, in that order.
        left_out: the others, by the reason.
    """

    root: Path
    files: list[Path]
    left_out: dict[str, list[Path]] = field(default_factory=dict)

    def leave_out(self, reason: str, applies: Callable[[Path], object]) -> None:
        """Move the files to which a reason applies to `left_out`."""
        if found := [path for path in self.files if applies(path)]:
            self.left_out.setdefault(reason, []).extend(found)
            gone = set(found)
            self.files = [path for path in self.files if path not in gone]

    def describe(self) -> str:
        """Return the files that are read and those that are not, for people."""
        if len(self.files) == 1 and not self.left_out:
            return f"{self.files[0]}{self._describe_shards()}"
        # Files that may be meant for tests must not vanish in "and 9 more".
        read = self._names(sorted(self.files, key=lambda path: self.split_of(path) != "other"))
        count = f"{len(self.files):,} files" if len(self.files) > 1 else "1 file"
        return f"{count} in {self.root} ({read}){self._describe_shards()}{self.describe_left_out()}"

    def _describe_shards(self) -> str:
        """Return a remark on the first split that lacks shards, as after a broken download."""
        counts = Counter(
            (path.with_name(path.name[: shard.start()] or "shards"), int(shard[1]))
            for path in self.files
            if (shard := _SHARD.search(path.name))
        )
        for (split, total), count in counts.items():
            if count < total:
                return f"; only {count:,} of the {total:,} shards of {self._names([split])}"
        return ""

    def describe_left_out(self) -> str:
        """Return the end of a sentence, with the files that are not read; empty if all are."""
        parts = [f"{self._names(paths)} ({reason})" for reason, paths in self.left_out.items()]
        return f"; left out: {'; '.join(parts)}" if parts else ""

    def split_of(self, path: Path) -> str | None:
        """Return "train" or "other" if a file's name says its split, or else its folder's."""
        for part in reversed(path.relative_to(self.root).parts):
            if words := _SPLIT.findall(part.lower()):
                return "train" if words[-1].startswith("train") else "other"
        return None

    def _names(self, paths: Sequence[Path]) -> str:
        names = ", ".join(str(path.relative_to(self.root)) for path in paths[:_NAMED_MAX])
        more = len(paths) - _NAMED_MAX
        return f"{names} and {more:,} more" if more > 0 else names


def is_glob(data: str) -> bool:
    """Return whether `data` has wildcards, which no name on the hub has."""
    return glob.escape(data) != data


def find_glob(pattern: str, base: Path) -> str | None:
    """Return a glob as an absolute one, if it has matches in `base` or the working directory."""
    pattern = os.path.expanduser(pattern)  # noqa: PTH111  # Path's own fails for an unknown user
    for folder in (base.resolve(), Path.cwd()):
        whole = str(Path(glob.escape(str(folder)), pattern))
        if _matches(whole):
            return whole
    return None


def _matches(pattern: str) -> list[Path]:
    """Return the files and folders of a glob, in which `**` stands for any subfolders."""
    names = glob.glob(pattern, recursive=True)  # noqa: PTH207  # Path's own takes no absolute one
    return sorted(map(Path, names))


def select_files(data: str | Path) -> DataFiles:
    """Return the files of a file's or folder's path, or of a glob, sorted by name.

    Raises `ConfigError` where none is left to train on.
    """
    path = Path(data)
    if path.is_file():
        return DataFiles(path.parent, [path])
    if path.exists():
        root, given = path, [path]
    else:
        given = _matches(str(data))
        root = Path(os.path.commonpath([one.parent for one in given or [path]]))
    seen: set[Path] = set()
    with reading(path):
        chosen = DataFiles(root, sorted({file for one in given for file in _below(one, seen)}))
    chosen.leave_out("hidden", _is_hidden)
    # A glob such as "*.rst" or "part-*" asks for its files whatever their suffix.
    if path.exists() or any(suffix_of(file) in SUFFIXES for file in chosen.files):
        chosen.leave_out("unknown suffix", lambda file: suffix_of(file) not in SUFFIXES)
    _leave_out_all_but_training_data(chosen)
    if not chosen.files:
        raise ConfigError(
            f"data {str(data)!r} has no files to train on{chosen.describe_left_out()}. Give a file "
            f"or a glob, unpack archives, or use the suffixes {', '.join(SUFFIXES)}"
        )
    return chosen


def _below(path: Path, seen: set[Path]) -> Iterator[Path]:
    """Yield all files below a path, also through links, and hidden folders in place of theirs."""
    if not path.is_dir():
        yield path
    elif path.resolve() not in seen:
        seen.add(path.resolve())
        for child in sorted(path.iterdir()):
            yield from [child] if _is_hidden(child) else _below(child, seen)


def _is_hidden(path: Path) -> bool:
    return path.name.startswith(".") or path.name == "__MACOSX"


def _is_table(path: Path) -> bool:
    return SUFFIXES.get(suffix_of(path), Format.TEXT) is not Format.TEXT


def _is_metadata(path: Path) -> bool:
    if _BESIDE_DATASET_INFO.fullmatch(path.name):
        return path.with_name("dataset_info.json").exists()
    return _METADATA.fullmatch(path.name) is not None


def _leave_out_all_but_training_data(chosen: DataFiles) -> None:
    """Leave out a data set's description and other splits. A folder of prose has neither."""
    chosen.leave_out("describes the data", _is_metadata)
    training = [path for path in chosen.files if chosen.split_of(path) == "train"]
    is_data_set = bool(training) or any(map(_is_table, chosen.files))
    only_about = bool(chosen.left_out) and all(_ABOUT.fullmatch(p.name) for p in chosen.files)
    if is_data_set or only_about:
        chosen.leave_out("describes the data", lambda path: _ABOUT.fullmatch(path.name))
    if is_data_set and any(chosen.split_of(path) != "other" for path in chosen.files):
        chosen.leave_out("not the training split", lambda path: chosen.split_of(path) == "other")
    if any(_SHARD.search(path.name) for path in training):  # the hub's names for any split
        chosen.leave_out(
            "not the training split",
            lambda path: _SHARD.search(path.name) and chosen.split_of(path) is None,
        )
