"""Which hosts of a run over SSH answer, and which of its nodes each of them holds.

A host's name proves nothing: rented machines return with their disks under new addresses, and
under their old addresses with empty disks. What a host holds from before the run's last move is
superseded, and `fence` keeps that from continuing the run or keeping its key; see `host.holdings`.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh.connection.node import Node, failures_of, nodes_of
from gossamer.launch.ssh.host import holdings
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify


class Census:
    """Logs in to a run's hosts. Raises `ConfigError` if they know more moves than the record.

    Args:
        names: the hosts that the user has now, where lost nodes are looked for; default: the run's.
        connect: logs in to a node's host; by default nothing is installed for that.

    Attributes:
        record: the run's, with the present names of its hosts.
        nodes: those of that record. Only a node whose host holds its folder is connected.
        silent: the error of each host that does not answer, by name.
        full: the hosts whose disks are full.
    """

    def __init__(
        self,
        record: HostsRecord,
        names: Sequence[str] = (),
        connect: Callable[[Node], None] | None = None,
    ) -> None:
        self._connect = connect or Node.connect
        self.record = record.model_copy(deep=True)
        self.nodes = nodes_of(self.record)
        self.silent: dict[str, str] = {}
        self.full: set[str] = set()
        self._held: dict[str, dict[str, holdings.HeldNode]] = {}  # by host and node
        self._ask(self.nodes, [host.name for host in record.away.values()])
        if not all(map(self._is_held, self.nodes[1:])):
            self._find_lost_sites(names or [host.name for host in record.hosts])
        for node in self.nodes:
            if not self._is_held(node):
                node.close()
        self._refuse_outdated_record()

    @property
    def connected(self) -> list[Node]:
        """The nodes whose hosts answer, and hold their folders."""
        return [node for node in self.nodes if node.is_connected]

    def is_usable(self, host: str) -> bool:
        """Return whether a host has answered, and has room for a node."""
        return host in self._held and host not in self.silent and host not in self.full

    def trouble_of(self, host: str) -> str:
        """Return why a host is not usable, or else why its nodes are not connected."""
        if host in self.silent:
            return self.silent[host]
        if host in self.full:
            return f"{host}: its disk is full"
        return f"{host}: has no files of the run"

    def close(self) -> None:
        """End all connections."""
        for node in self.nodes:
            node.close()

    def _ask(self, nodes: list[Node], further_hosts: Sequence[str]) -> None:
        """Connect these nodes, and survey their hosts and the further ones, all at once."""
        known = {*self._held, *self.silent, *(node.host for node in nodes)}
        visitors = [Node(self.record, host, None) for host in set(further_hosts) - known]
        failures_of(self._survey, [*nodes, *visitors])
        for visitor in visitors:
            visitor.close()

    def _survey(self, node: Node) -> None:
        try:
            self._connect(node)
            self._held[node.host] = node.call_host(holdings.survey, self.record.remote)
            if node.call_host(holdings.is_disk_full):
                self.full.add(node.host)
        except RunFailed as error:
            self.silent[node.host] = str(error)

    def _folder_of(self, node: Node, host: str) -> holdings.HeldNode | None:
        """Return a node's folder on a host, unless that is missing or superseded."""
        held = self._held.get(host, {}).get(node.name)
        if held is None or held["moves"] < self.record.moves:
            return None
        return held

    def _is_held(self, node: Node) -> bool:
        return self._folder_of(node, node.host) is not None

    def _find_lost_sites(self, names: Sequence[str]) -> None:
        """Rename the hosts of sites whose folders are on a host that has no site yet."""
        self._ask([], names)
        sites = self.nodes[1:]
        free = Counter(names) - Counter(site.host for site in sites if self._is_held(site))
        lost = [site for site in sites if not self._is_held(site)]
        found: dict[Node, str] = {}
        for site in lost:
            holders = [host for host in free.elements() if self._has_run(site, host)]
            if holders:
                found[site] = holders[0]
                free[holders[0]] -= 1
                text = f"{holders[0]} holds {site.name}, which was on {site.host}"
                notify("host_renamed", text, severity="info")
        if not found:
            return
        # A site that stays lost must not claim an address that another one has taken over.
        old_names = {host: site.host for site, host in found.items()}
        for site in lost:
            assert site.index is not None
            name = found.get(site) or old_names.get(site.host, site.host)
            self.record.rename_host(site.index, name)
        self.close()
        self.nodes = nodes_of(self.record)
        self._ask([node for node in self.nodes if self._is_held(node)], [])

    def _has_run(self, site: Node, host: str) -> bool:
        held = self._folder_of(site, host)
        return held is not None and held["has_started"]

    def _refuse_outdated_record(self) -> None:
        for host, nodes in self._held.items():
            if any(n["is_running"] and n["moves"] > self.record.moves for n in nodes.values()):
                self.close()
                raise ConfigError(
                    f"a launcher with another copy of the run's folder has moved the run, which "
                    f"trains on {host}; use that folder"
                )


def fence(record: HostsRecord, node: Node) -> None:
    """End and set aside what a node's host has from before the last move of the run in `record`."""
    if not record.moves:
        return
    names = node.call_host(holdings.fence, record.remote, record.moves, record.public_key)
    if names:
        assert node.about
        aside = f"{node.about['root']}/{record.remote}/{holdings.SUPERSEDED}"
        text = f"{node.host}: the run has moved on without its {' and '.join(names)}"
        notify("host_fenced", f"{text}, whose files are now in {aside}", severity="info")
