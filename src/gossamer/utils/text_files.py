"""Finds the files that users name, and reads their text in any common encoding."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from gossamer.errors import ConfigError

_SHOWN_MAX = 20  # bytes before one that cannot be read


def find_file(given: str | Path, base: Path) -> Path | None:
    """Return the absolute path of a file or folder that a recipe names; None if there is none.

    It is looked for in `base`, the recipe's folder, then in the working directory. "~" is the
    user's home.
    """
    path = os.path.expanduser(given)  # noqa: PTH111  # Path's own fails for an unknown user
    candidates = (folder / path for folder in (base, Path.cwd()))
    return next((candidate.resolve() for candidate in candidates if candidate.exists()), None)


def read_text(path: Path) -> str:
    """Return the text of a file that a user gave, with "\\n" as line ends.

    It is in UTF-8, or in UTF-16 or UTF-32, which its first bytes show. A byte-order mark is left
    out. Raises `OSError`, and `ValueError` with the line and the remedy for any other encoding.
    """
    content = path.read_bytes()
    text = decode(content, json.detect_encoding(content))
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_json_table(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file that a user gave. Raises `ConfigError`."""
    try:
        content = json.loads(read_text(path))
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read {str(path)!r}: {error}") from None
    if not isinstance(content, dict):
        raise ConfigError(f"{str(path)!r} holds no JSON object")
    return content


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
