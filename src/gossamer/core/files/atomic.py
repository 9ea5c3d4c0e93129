"""Atomic writes: a file has either its old or its new content."""

import hashlib
import json
import math
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from gossamer.core.redaction import without_secrets
from gossamer.errors import ConfigError

SCHEMA_VERSION = 1
HOSTS_JSON = "hosts.json"  # marks the folder of a run over SSH
PROGRAM_JSON = "program.json"  # in a run's folder: the launched program, for `launch --resume`


def write_atomically(path: Path, content: bytes | str, *, is_private: bool = False) -> None:
    """Write `path` through a temporary file, so that a reader or a crash sees old or new.

    A file that `is_private` is never readable by others than its owner.
    Raises `OSError`, leaving no temporary file, where the disk is full or may not be written to.
    """
    # A file's name need not be UTF-8; JSON reads the escapes of its other bytes back.
    data = content.encode("utf-8", "backslashreplace") if isinstance(content, str) else content
    with replaced_atomically(path) as temporary:
        if is_private:
            temporary.unlink(missing_ok=True)
            temporary.touch(0o600, exist_ok=False)
        temporary.write_bytes(data)


@contextmanager
def replaced_atomically(path: Path) -> Iterator[Path]:
    """Yield the path of a file to write, which then replaces `path`; see `write_atomically`."""
    temporary = path.with_name(f".{path.name}.partial")
    try:
        yield temporary
        with temporary.open("r+b") as file:
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError as error:
        with suppress(OSError):  # what could not be made, on a read-only disk
            temporary.unlink()
        raise OSError(f"cannot write {path}: {error.strerror or error}") from None


def link_or_copy(source: str | Path, target: str | Path) -> None:
    """Make a hard link to a file, or a copy where the file system allows none. Raises `OSError`."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copy(source, target)


def to_json(value: Any, *, indent: int | None = None) -> str:
    """Return strict JSON, in which values that are not finite are null (JSON has no NaN)."""
    return json.dumps(_clean(value), indent=indent, allow_nan=False, ensure_ascii=False)


def _clean(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _clean(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_clean(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value


def digest_of_files(paths: Iterable[Path]) -> str:
    """Return a digest of the content of these files."""
    digests = []
    for path in paths:
        with path.open("rb") as file:
            digests.append(hashlib.file_digest(file, "sha256").hexdigest())
    return "sha256:" + "+".join(digests)


def refuse_url(path: Path, given_as: str = "--out") -> None:
    """Raise `ConfigError` if a path that the user gave is a URL."""
    if re.match(r"\w[\w+.-]+:/", str(path)):
        raise ConfigError(
            f"{given_as} {without_secrets(str(path))!r}: a folder of this machine is needed; only "
            f"`gossamer start`, `gossamer worker`, `gossamer syncer` and `gossamer.join` take a URL"
        )


def is_launched_folder(folder: Path) -> bool:
    """Return whether a launcher has made this folder; a user's may have a config.toml too."""
    has_recipe = all((folder / name).is_file() for name in ("config.toml", "metrics.jsonl"))
    return has_recipe or (folder / PROGRAM_JSON).is_file()
