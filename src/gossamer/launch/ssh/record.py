"""The hosts and the command of a run over SSH, as its folder on the launching machine has them."""

import json
import os
import re
from pathlib import Path
from typing import Literal, Self

from pydantic import BaseModel

from gossamer.errors import ConfigError
from gossamer.utils.files import HOSTS_JSON, write_atomically


class HostsRecord(BaseModel):
    """The content of hosts.json. The training settings are in coordinator.json beside it."""

    version: Literal[1] = 1
    directory: Path  # the working folder
    hosts: list[tuple[str, int | None]]  # each with its slots
    indices: list[int] = []  # of the hosts' sites
    words: tuple[str, ...] = ()
    recipe: str | None = None
    attach: bool = False
    activate: str | None = None
    env: list[str] = []  # only the names
    gpus: int | None = None
    coordinator: str | None = None  # as the user gave it
    metrics: str | None = None
    loopback: str | None = None  # the coordinator for its own host, if that is behind NAT
    remote: str = ""  # the run's folder, below the agents' root
    is_fetched: bool = False  # the run has finished, and its model is here

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Return the record in a run's folder. Raises `ConfigError`."""
        try:
            return cls(**json.loads((path := folder / HOSTS_JSON).read_bytes()))
        except FileNotFoundError:
            raise ConfigError(f"{folder} has no run that began with --hosts") from None
        except (ValueError, TypeError):
            raise ConfigError(f"{path} is damaged, or needs a later release of Gossamer") from None

    def assign_sites(self, former: Self | None) -> None:
        """Give each host the site whose checkpoints it has, or else the lowest free one."""
        left = dict(zip(former.indices, former.hosts, strict=True)) if former else {}
        kept: list[int] = []
        for host, _ in self.hosts:
            kept.append(next((i for i in left if left[i][0] == host and i not in kept), -1))
        free = (index for index in range(len(kept)) if index not in kept)
        self.indices = [next(free) if index < 0 else index for index in kept]

    def write(self, folder: Path) -> None:
        """Store the record in a run's folder."""
        write_atomically(folder / HOSTS_JSON, json.dumps(dict(self), indent=2, default=str))


def parse_hosts(given: str) -> list[tuple[str, int | None]]:
    """Return the hosts and slots in a list with commas, or in a hostfile. Raises `ConfigError`."""
    entries = given.split(",")
    if os.path.isfile(given):  # noqa: PTH113  (`Path` raises for a long list)
        lines = Path(given).read_text("utf-8-sig", "replace").splitlines()
        entries = [entry for line in lines if (entry := line.partition("#")[0].strip())]
    hosts = []
    for entry in entries or [""]:
        found = re.fullmatch(r"((?:ssh://)?[^\s/-][^\s/]*)(?:\s+slots=([1-9]\d*))?", entry.strip())
        if not found or not found[1].isprintable():
            wanted = "names such as gpu1,me@gpu2, or an existing file of lines like `gpu1 slots=8`"
            raise ConfigError(f"--hosts: {entry!r} is not a host; give {wanted}")
        hosts.append((found[1], int(found[2]) if found[2] else None))
    return hosts
