"""The hosts and the command of a run over SSH, as its folder on the launching machine has them."""

import json
import os
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import BaseModel

from gossamer.cluster.net.addresses import is_loopback, is_wildcard, split_address
from gossamer.core.files.atomic import HOSTS_JSON, write_atomically
from gossamer.errors import ConfigError
from gossamer.launch.ssh.host_list import Host
from gossamer.notices import notify
from gossamer.runtime.membership.spec import DEADLINE_S
from gossamer.stored.runs import open_record


class HostsRecord(BaseModel):
    """The content of hosts.json. The training settings are in prepared.json; see `keys`."""

    version: Literal[5] = 5
    directory: Path  # the working folder
    hosts: list[Host]
    indices: list[int] = []  # of the hosts' sites
    workers: int = 0  # for which the run is planned; sites that join while it trains come on top
    former_hosts: list[str] = []  # that have left the run, and still have files of it
    away: dict[int, Host] = {}  # former hosts that join again when they answer, by their sites
    moves: int = 0  # how often the coordinator or a syncer has moved; see `host.holdings`
    words: tuple[str, ...] = ()
    recipe: str | None = None
    attach: bool = False
    host_folder: str = "~"  # which has the agents' root
    activate: str | None = None
    setup: str | None = None
    data: dict[str, Path] = {}  # the paths of --data, by their names in the hosts' copies
    inner_data: list[Path] = []  # paths of --data within those, which may hold credentials
    env: list[str] = []  # only the names
    gpus: int | None = None
    coordinator: str | None = None  # as the user gave it
    listen: int | None = None  # as the user gave it
    tunnel: bool = False
    metrics: str | None = None
    bucket: str | None = None
    take_over: str | None = None  # the bucket's owner before the run got new keys
    rate: str | None = None
    deadline_s: float = DEADLINE_S
    spread_syncers: int = 0  # their number; syncer N belongs to site N
    moves_fragments: bool = False  # they take over from each other
    first_syncers: list[int] = []  # that run beside the coordinator
    port: int | None = None  # at which the coordinator listens; None: that in its address
    listens_at: str | None = None  # its --listen, if a provider maps another port to that
    route: dict[str, Any] | None = None  # a `host.tunnel.Route`, if a site needs a tunnel
    public_key: str | None = None  # by which the tunnels log in
    loopback: str | None = None  # the coordinator for its own host, if that is behind NAT
    remote: str = ""  # the run's folder, below the agents' root
    import_roots: list[str] = []  # the folders of the code that come first on Python's path
    data_versions: list[str] = []  # that the hosts have
    is_restarting: bool = False  # its nodes are being ended and supplied, or that has broken off
    was_stopped: bool = False  # by the user, or by a failure that a launcher has shown
    is_fetched: bool = False  # the run has finished, and its model is here
    has_model_here: bool = False  # that of its last end, which may have been a stop
    is_removed: bool = False  # from its hosts

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Return the record in a run's folder. Raises `ConfigError`."""
        path = folder / HOSTS_JSON
        try:
            return cls(**open_record(json.loads(path.read_bytes())))
        except FileNotFoundError, NotADirectoryError:
            raise ConfigError(f"{folder} has no run that began with --hosts") from None
        except PermissionError:
            raise ConfigError(f"{path} is private; only its owner can control the run") from None
        except ValueError, TypeError, KeyError:
            raise ConfigError(f"{path} is damaged, or needs a later release of Gossamer") from None

    def write(self, folder: Path) -> None:
        """Store the record in a run's folder, for its owner alone: commands may have secrets."""
        text = json.dumps(dict(self), indent=2, default=str)
        write_atomically(folder / HOSTS_JSON, text, is_private=True)

    @classmethod
    def update(cls, folder: Path, changes: dict[str, Any]) -> None:
        """Change some fields of a stored record; another command may have changed others."""
        cls.read(folder).model_copy(update=changes).write(folder)

    def passed_variables(self) -> dict[str, str]:
        """Return the variables of --env with their values, of which none is stored."""
        return {name: os.environ[name] for name in self.env}

    @property
    def first_host(self) -> str:
        """The coordinator's host."""
        return self.hosts[0].name

    @property
    def sites(self) -> dict[int, Host]:
        """The hosts by their sites' indices, in the user's order."""
        return dict(zip(self.indices, self.hosts, strict=True))

    @property
    def hosts_with_files(self) -> list[str]:
        """The names of its present and former hosts."""
        return list(dict.fromkeys([*(host.name for host in self.hosts), *self.former_hosts]))

    @property
    def vacant_sites(self) -> list[int]:
        """The planned sites whose hosts have left."""
        return [index for index in range(self.workers) if index not in self.indices]

    @property
    def needed_syncers(self) -> int:
        """The number of spread syncers, from the first on, that each start must place on a host."""
        return 1 if self.moves_fragments else self.spread_syncers

    @property
    def spread_sites(self) -> list[int]:
        """The sites that run a syncer which all others need."""
        if self.moves_fragments:
            return []
        return [index for index in range(self.spread_syncers) if index not in self.first_syncers]

    def has_changed_since(self, earlier: Self) -> bool:
        """Return whether the run was stopped, restarted or given other hosts in the meantime."""
        names = ("hosts", "indices", "away", "moves", "public_key", "is_restarting", "was_stopped")
        return any(getattr(self, name) != getattr(earlier, name) for name in names)

    def rename_host(self, index: int, name: str) -> None:
        """Note that a site's machine has another address."""
        position = self.indices.index(index)
        if position == 0 and name != self.first_host:
            self.forget_first_host({"listen": self.listen})
        self.hosts[position] = self.hosts[position]._replace(name=name)
        self.set_sites(self.sites)

    def set_sites(self, sites: dict[int, Host]) -> None:
        """Give the run these hosts by their sites' indices, and keep the others as former ones."""
        known = self.hosts_with_files
        self.indices = list(sites)
        self.hosts = list(sites.values())
        present = [host.name for host in self.hosts]
        self.former_hosts = [name for name in known if name not in present]
        self.away = {index: host for index, host in self.away.items() if index not in sites}

    def keep_sites(self, indices: list[int]) -> None:
        """Go on with these present or returned sites, in this order; the others are away."""
        self.away |= self.sites
        self.set_sites({index: self.away[index] for index in indices})
        if min(indices) >= self.workers:  # a run begins only with a planned site
            self.workers = max(indices) + 1

    def forget_first_host(self, given: dict[str, Any]) -> None:
        """Drop the options that were true only of the former first host, unless `given` anew."""
        self.coordinator = given.get("coordinator")
        self.listen = given.get("listen")
        if self.metrics is None or "metrics" in given:
            return
        host, _ = split_address(self.metrics)
        if not is_wildcard(host) and not is_loopback(host):
            text = f"--metrics {self.metrics} was the former first host's address, and is dropped"
            notify("setting_unused", text)
            self.metrics = None

    def forget_way(self) -> None:
        """Forget how the sites have reached the coordinator, as each start finds that anew."""
        self.port = None
        self.listens_at = None
        self.loopback = None
        self.route = None
        self.public_key = None

    def assign_sites(self, former: Self | None) -> None:
        """Give each host the site whose checkpoints it has, or else one that has lost its host."""
        by_position = self._sites_kept_from(former) if former else {}
        positions = range(len(self.hosts))
        replaced = sorted(former.indices) if former else []  # their checkpoints are the newest
        candidates = dict.fromkeys([*replaced, *positions])
        free = [index for index in candidates if index not in by_position.values()]
        for position in positions:
            if position not in by_position:
                by_position[position] = free.pop(0)
        self.indices = [by_position[position] for position in positions]
        if former is None or set(self.indices) != set(former.indices):
            self.workers = max(max(self.indices) + 1, self.needed_syncers)
        if former:
            present = [host.name for host in self.hosts]
            self.former_hosts = [name for name in former.hosts_with_files if name not in present]

    def _sites_kept_from(self, former: Self) -> dict[int, int]:
        """Return the former sites of the hosts that stay, by those hosts' present positions."""
        unclaimed = former.sites | former.away
        kept = {}
        for position, host in enumerate(self.hosts):
            own = [index for index, old in unclaimed.items() if old.name == host.name]
            if own:
                kept[position] = own[0]
                del unclaimed[own[0]]
        return kept

    def sites_beside(self, index: int) -> list[int]:
        """Return the sites on a site's host, with itself, in the order of the hosts."""
        name = self.sites[index].name
        return [site for site in self.indices if self.sites[site].name == name]

    def gpus_of(self, index: int) -> list[int] | None:
        """Return the positions of a site's GPUs among its host's; None: no number is given."""
        count = self._gpu_count(self.sites[index])
        if count is None:
            return None
        sites = self.sites_beside(index)
        first = sum(self._gpu_count(self.sites[site]) or 0 for site in sites[: sites.index(index)])
        return list(range(first, first + count))

    def _gpu_count(self, host: Host) -> int | None:
        return host.slots if self.gpus is None else self.gpus


def refuse_removed(folder: Path, record: HostsRecord) -> None:
    """Raise `ConfigError` if `gossamer clean` has removed a run from its hosts."""
    if record.is_removed:
        raise ConfigError(
            f"`gossamer clean` has removed {folder} from its hosts; launch a new run, whose "
            f"program may load the model that was fetched"
        )
