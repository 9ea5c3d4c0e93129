"""The formats of data files, and which one a file has."""

import json
import re
from enum import Enum
from pathlib import Path

from gossamer.tasks.data.rows import RowReader
from gossamer.tasks.data.streams import PACKED, open_text, reading

_SNIFFED_BYTES = 1 << 16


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
