"""The option --data: the names of its paths in the hosts' copies, their files and versions."""

import hashlib
import os
import re
import shlex
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from gossamer.errors import ConfigError
from gossamer.launch.ssh.host.folders import DATA
from gossamer.launch.ssh.supplies.credentials import is_credential, with_tokens
from gossamer.notices import notify

_OPTION = re.compile(r"^[^/]*=")


class DataPath(NamedTuple):
    """A file or folder of --data, as it is now.

    Args:
        name: its path in a site's copy of the code.
        files: its files and folders, relative to the parent of `source`.
        version: its folder on a host, relative to the project's; any change makes another.
    """

    name: str
    source: Path
    files: list[str]
    size_bytes: int
    version: str


def by_name(given: Sequence[str | Path], directory: Path) -> dict[str, Path]:
    """Return the given paths by their names in the copy. Raises `ConfigError`.

    One outside the working folder `directory` appears at the copy's top, under its last name.
    """
    sources: dict[str, Path] = {}
    paths = sorted({_absolute(path) for path in given})
    for path in paths:
        if not path.exists():
            raise ConfigError(f"--data {path}: there is no such file or folder on this machine")
        if directory.is_relative_to(path):
            raise ConfigError(f"--data {path} holds the working folder; name only the data in it")
        refuse_home(path, f"--data {path}", "name only the data in it")
        if any(parent in paths for parent in path.parents):
            continue
        if path.is_relative_to(directory):
            sources[str(path.relative_to(directory))] = path
        elif path.name in sources or _is_other(directory / path.name, path):
            raise ConfigError(
                f"--data {path}: the hosts' copy has another {path.name}; make a link with a free "
                f"name in the working folder, and give that"
            )
        else:
            sources[path.name] = path
    return sources


def inner_paths(given: Sequence[str | Path]) -> list[Path]:
    """Return the given paths that are in another, and so were named to send them in any case."""
    paths = {_absolute(path) for path in given}
    return sorted(path for path in paths if not paths.isdisjoint(path.parents))


def refuse_home(folder: Path, given_as: str, advice: str) -> None:
    """Raise `ConfigError` if a folder that would be sent is the home folder, or holds that."""
    if Path.home().resolve().is_relative_to(folder.resolve()):
        raise ConfigError(
            f"{given_as} has your whole home folder, which is not copied to hosts; {advice}"
        )


def in_copy(word: str, sources: dict[str, Path], directory: Path) -> str:
    """Return a word of the command as the hosts need it, if it leads to data by this machine."""
    value = value_in(word)
    if not value.startswith(("/", "../")):
        return word
    path = _absolute(directory / value)
    for name, source in sources.items():
        if path.is_relative_to(source):
            slash = "/" if value.endswith("/") else ""
            return f"{word.removesuffix(value)}{name / path.relative_to(source)}{slash}"
    return word


def value_in(word: str) -> str:
    """Return what may be a path in a command's word; a path may have `=`, as in data/year=2024."""
    return _OPTION.sub("", word)


def scan(name: str, source: Path, named: Collection[Path] = ()) -> DataPath:
    """Return what a path holds, but for credentials in a folder. Raises `ConfigError`.

    Links count as what they lead to. The `named` paths in it are sent, whatever they hold.
    """
    files = []
    secrets: list[Path] = []
    size_bytes = 0
    listing = hashlib.sha256()
    try:
        paths = list(_all_in(source, named, secrets))
        doubtful = [path for path in with_tokens(paths) if path not in (source, *named)]
        for path in paths:
            files.append(str(path.relative_to(source.parent)))
            status = path.stat()
            if path.is_file():
                size_bytes += status.st_size
                listing.update(ascii([files[-1], status.st_size, status.st_mtime_ns]).encode())
    except OSError as error:
        raise ConfigError(
            f"--data {name}: cannot read {error.filename}: {error.strerror}"
        ) from None
    if doubtful:
        options = " ".join(f"--data {shlex.quote(str(path))}" for path in doubtful)
        raise ConfigError(
            f"--data {name}: there seems to be an access token in "
            f"{', '.join(str(name / path.relative_to(source)) for path in doubtful)}. Move that "
            f"out of the folder, or if the hosts may have it, add {options}"
        )
    if secrets:
        names = ", ".join(str(name / path.relative_to(source)) for path in secrets)
        text = f"not copied, as it may hold credentials: {names}"
        notify("secrets_kept", f"{text}; to send such a path, give it to --data too")
    key = hashlib.sha256(os.fsencode(name)).hexdigest()[:8]
    return DataPath(name, source, files, size_bytes, f"{DATA}/{key}/{listing.hexdigest()[:16]}")


def _all_in(path: Path, named: Collection[Path], secrets: list[Path]) -> Iterator[Path]:
    """Yield a path and all below it; credentials are added to `secrets` instead."""
    yield path
    if path.is_dir():
        for child in sorted(path.iterdir()):
            if is_credential(child) and child not in named:
                secrets.append(child)
            else:
                yield from _all_in(child, named, secrets)


def _absolute(path: str | Path) -> Path:
    return Path(os.path.normpath(Path(path).absolute()))  # not resolved: a link keeps its name


def _is_other(path: Path, source: Path) -> bool:
    return os.path.lexists(path) and path.resolve() != source.resolve()
