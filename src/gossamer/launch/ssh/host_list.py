"""The option --hosts: names with commas, or a hostfile."""

import os
import re
from pathlib import Path
from typing import NamedTuple

from gossamer.errors import ConfigError

_ENTRY = re.compile(r"(?P<name>(?:ssh://)?[^\s/-][^\s/]*)(?:\s+slots=(?P<slots>[1-9]\d*))?")


class Host(NamedTuple):
    """The host of one site, and its number of GPUs if a hostfile gives that."""

    name: str
    slots: int | None = None


def parse_hosts(given: str) -> list[Host]:
    """Return the hosts in a list with commas, or in a hostfile. Raises `ConfigError`."""
    if os.path.isfile(given):  # noqa: PTH113  (`Path` raises for a long list)
        entries = _entries_in(Path(given))
    else:
        entries = given.split(",")
    return [_host_of(entry) for entry in entries or [""]]


def _entries_in(hostfile: Path) -> list[str]:
    lines = hostfile.read_text("utf-8-sig", "replace").splitlines()
    entries = [line.partition("#")[0].strip() for line in lines]
    return [entry for entry in entries if entry]


def _host_of(entry: str) -> Host:
    found = _ENTRY.fullmatch(entry.strip())
    if not found or not found["name"].isprintable():
        wanted = "names such as gpu1,me@gpu2, or an existing file of lines like `gpu1 slots=8`"
        raise ConfigError(f"--hosts: {entry!r} is not a host; give {wanted}")
    slots = int(found["slots"]) if found["slots"] else None
    return Host(found["name"], slots)
