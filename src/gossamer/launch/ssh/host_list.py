"""The option --hosts: names with commas, or a hostfile of DeepSpeed or Open MPI."""

import os
import re
from pathlib import Path
from typing import NamedTuple

from gossamer.core.checks import shortened
from gossamer.errors import ConfigError

_NAME = re.compile(r"(?:ssh://)?[^\s/-][^\s/]*")
# A name after its ranges are expanded: brackets remain only around an address.
_LOGIN = re.compile(r"(?:.+@)?(?!:\d+$)(?:[^@\[\]]+|\[[^@\[\]]+\](?::\d+)?)")
_COUNT = re.compile(r"(?P<key>slots|max[-_]slots)=(?P<number>[1-9]\d*)")
_WITH_PORT = re.compile(r"(?P<login>(?:.*@)?(?:[^:\[\]]+|\[.*\])):(?P<port>[^:]*)")
_RANGES = re.compile(r"\[(\d+(?:-\d+)?(?:,\d+(?:-\d+)?)*)\]")  # as in gpu[1-4,7]
_COMMA_OUTSIDE_BRACKETS = re.compile(r",(?![^\[]*\])")
_FILE_NAME = re.compile(r"[^:]*/.*|.*\.txt|hosts|.*hostfile")
_PORT = re.compile(r"[0-9]{1,5}")
_GPU_COUNTS = range(1, 22)  # what Horovod writes after a colon
_SSH_PORTS = range(22, 65536)
_RANGE_LENGTH_MAX = 1000


class Host(NamedTuple):
    """The host of one site, and its number of GPUs if a hostfile gives that."""

    name: str
    slots: int | None = None


def parse_hosts(given: str) -> list[Host]:
    """Return the hosts in a list with commas, or in a hostfile. Raises `ConfigError`."""
    if os.path.isfile(given):  # noqa: PTH113  (`Path` raises for a long list)
        entries = _entries_in(Path(given))
    elif "," not in given and _FILE_NAME.fullmatch(given):
        raise ConfigError(f"--hosts: there is no hostfile {given}; give an existing file, or names")
    else:
        entries = _COMMA_OUTSIDE_BRACKETS.split(given.strip().removesuffix(","))
    return [host for entry in entries for host in _hosts_of(entry)]


def destination_of(name: str) -> list[str]:
    """Return the last words of an ssh command to a host, which may be USER@HOST:PORT."""
    found = _WITH_PORT.fullmatch(name)
    if found is None or name.startswith("ssh://"):
        return ["--", name]
    return ["-p", found["port"], "--", re.sub(r"[\[\]]", "", found["login"])]


def _entries_in(hostfile: Path) -> list[str]:
    lines = hostfile.read_text("utf-8-sig", "replace").splitlines()
    entries = [line.partition("#")[0].strip().removesuffix(",") for line in lines]
    if not any(entries):
        raise ConfigError(f"--hosts: {hostfile} names no host; write lines like `gpu1 slots=8`")
    return [entry for entry in entries if entry]


def _hosts_of(entry: str) -> list[Host]:
    pattern, *words = entry.split() or [""]
    counts = [_COUNT.fullmatch(word) for word in words]
    if not (_NAME.fullmatch(pattern) and pattern.isprintable() and all(counts)):
        raise _no_host(entry)
    names = _expanded(pattern)
    for name in names:
        _check_port(name)
    if not all(_LOGIN.fullmatch(name.removeprefix("ssh://")) for name in names):
        raise _no_host(entry)
    numbers = {count["key"].replace("-", "_"): int(count["number"]) for count in counts if count}
    slots = numbers.get("slots", numbers.get("max_slots"))
    return [Host(name, slots) for name in names]


def _no_host(entry: str) -> ConfigError:
    wanted = "names such as gpu[1-4],me@gpu5:2222, or a file of lines like `gpu1 slots=8`"
    return ConfigError(f"--hosts: {shortened(repr(entry))} is not a host; give {wanted}")


def _check_port(name: str) -> None:
    found = _WITH_PORT.fullmatch(name)
    if found is None or name.startswith("ssh://"):
        return
    digits = _PORT.fullmatch(found["port"])
    number = int(digits[0]) if digits else 0
    if number in _GPU_COUNTS:
        raise ConfigError(
            f"--hosts: {name} looks like Horovod's number of GPUs, but a colon gives the SSH port; "
            f"write {found['login']} and --gpus {number}, or `slots={number}` in a hostfile. If "
            f"that is the port, write ssh://{name}"
        )
    if number not in _SSH_PORTS:
        raise ConfigError(
            f"--hosts: {shortened(name)} has no SSH port after its colon; give one from 22 to "
            f"65535, or leave the colon out. --gpus and --env CUDA_VISIBLE_DEVICES choose GPUs"
        )


def _expanded(pattern: str) -> list[str]:
    """Return the names that a pattern such as gpu[08-10] stands for."""
    found = _RANGES.search(pattern)
    if found is None:
        return [pattern]
    names = []
    for part in found[1].split(","):
        first, _, last = part.partition("-")
        numbers = range(int(first), int(last or first) + 1)
        if not 1 <= numbers.stop - numbers.start <= _RANGE_LENGTH_MAX:
            wanted = f"1 to {_RANGE_LENGTH_MAX} numbers, the lowest first"
            raise ConfigError(f"--hosts: {pattern} has the range {part}; give {wanted}")
        for number in numbers:
            digits = str(number).zfill(len(first))
            names += _expanded(pattern[: found.start()] + digits + pattern[found.end() :])
    return names
