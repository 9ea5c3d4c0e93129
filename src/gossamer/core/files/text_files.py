"""Finds the files that users name, and reads their text in any common encoding."""

import json
import os
import re
import tomllib
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.core.checks import (
    FILE_BYTES_MAX,
    JSON_BYTES_MAX,
    NESTING_MAX,
    NestedTooDeeply,
    parse_nested,
)
from gossamer.errors import ConfigError

_SHOWN_MAX = 20  # bytes before one that cannot be read
# TOML's parser takes quadratic time and memory for the parts of a dotted key.
_DEEP_KEY = re.compile(
    rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{NESTING_MAX}}}"""
)


def find_file(given: str | Path, base: Path) -> Path | None:
    """Return the absolute path of a file or folder that a recipe names; None if there is none.

    It is looked for in `base`, the recipe's folder, then in the working directory. "~" is the
    user's home.
    """
    if "\0" in str(given):
        return None
    path = os.path.expanduser(given)  # noqa: PTH111  # Path's own fails for an unknown user
    candidates = (folder / path for folder in (base, Path.cwd()))
    # Path's own `exists` fails for a name that is too long.
    return next((found.resolve() for found in filter(os.path.exists, candidates)), None)


def read_text(path: Path, bytes_max: int = FILE_BYTES_MAX) -> str:
    """Return the text of a file that a user gave, with "\\n" as line ends.

    It is in UTF-8, or in UTF-16 or UTF-32, which its first bytes show. A byte-order mark is left
    out. Raises `OSError`, and `ValueError` with the line and the remedy for any other encoding,
    or for a file of more than `bytes_max` bytes.
    """
    with path.open("rb") as file:  # a pipe or a device has no size to ask for
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise ValueError(f"it has more than {bytes_max >> 20} MiB; is it the right file?")
    text = decode(content, json.detect_encoding(content))
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_json_table(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file that a user gave. Raises `ConfigError`."""
    try:
        loads = partial(json.loads, object_hook=_special_float)
        content = parse_nested(loads, read_text(path, JSON_BYTES_MAX))
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read {str(path)!r}: {error}") from None
    if not isinstance(content, dict):
        raise ConfigError(f"{str(path)!r} holds no JSON object")
    return content


def _special_float(table: dict[str, Any]) -> Any:
    """Return the number for `{"__float__": "Infinity"}`, as transformers writes it."""
    is_float = len(table) == 1 and table.get("__float__") in ("Infinity", "-Infinity", "NaN")
    return float(table["__float__"]) if is_float else table


def parse_toml(text: str) -> dict[str, Any]:
    """Return the tables of a TOML text.

    Raises `tomllib.TOMLDecodeError`, and other `ValueError`s for what is beyond the limits.
    """
    if _DEEP_KEY.search(text):
        raise NestedTooDeeply
    tables: dict[str, Any] = parse_nested(tomllib.loads, text)
    return tables


def decode(content: bytes, encoding: str = "utf-8", *, first_line: int = 1) -> str:
    """Return the text in `content`. Raises `ValueError` that names the line at fault.

    Args:
        first_line: number of the first line in its file.
    """
    try:
        return content.decode(encoding)
    except UnicodeDecodeError as error:
        before = error.object[: error.start].split(b"\n")
        wrong = before[-1][-_SHOWN_MAX:] + error.object[error.start : error.start + 1]
        name = encoding.removesuffix("-sig").upper()
        raise ValueError(
            f"line {first_line + len(before) - 1} is not in {name} (at {wrong!r}); "
            f"save the file as text in UTF-8"
        ) from None
