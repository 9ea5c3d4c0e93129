"""The launcher's watch for changes of a run's hosts: a lost one, or one that has returned.

The run cannot go on without its coordinator, or a spread syncer whose fragments cannot move.
Their host counts as lost once neither the launcher nor the rest of the run
has reached it for `PATIENCE_DEADLINES`. That needs an answer from another machine, so a laptop that
is itself offline finds nothing. A finished run whose model another host has needs no patience.
"""

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Literal

from gossamer.cluster.net.addresses import split_address
from gossamer.errors import RunFailed
from gossamer.launch.ssh import keys
from gossamer.launch.ssh.connection.login import LOCALHOST, LoginPacer
from gossamer.launch.ssh.connection.node import Node, failures_of
from gossamer.launch.ssh.fetching import results
from gossamer.launch.ssh.fetching.download import is_spare
from gossamer.launch.ssh.host import holdings, ports, processes, tunnel
from gossamer.launch.ssh.host.processes import State
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify

PATIENCE_DEADLINES = 2
_LOOKS_PER_DEADLINE = 4
_PAUSE_MAX_S = 30.0
_POLL_S = 0.5

Change = Literal[
    "lost",
    "returned",
    "outdated",  # another command has changed or stopped the run
]


def is_coordinator_reached(folder: Path, sites: list[Node]) -> bool | None:
    """Return whether the host of any connected site reaches the coordinator; None: none answers."""
    file = keys.coordinator_file(folder, may_be_expired=True)
    host, port = split_address(file.coordinator)
    answers = []

    def ask(site: Node) -> None:
        if site.is_tunnelled:
            answers.append(site.call(tunnel.is_passable))
        else:
            answers.append(site.call_host(ports.has_run, host, port, file.certificates["ca.pem"]))

    failures_of(ask, [site for site in sites if site.is_connected])
    return any(answers) if answers else None


def active_status(first: Node) -> dict[str, Any] | None:
    """Return the coordinator's status; None if it does not answer, or its run has ended."""
    with suppress(RunFailed):
        status = first.call(processes.ask, "status")
        if status and status["phase"] != "ended":
            return status
    return None


def is_syncer_alive(first: Node, index: int) -> bool | None:
    """Return whether the coordinator hears a spread syncer; None: it does not answer."""
    status = active_status(first)
    if status is None:
        return None
    peer_id = status["num_workers"] + index
    return any(row["worker"] == peer_id and row["alive"] for row in status["workers"])


class HostWatch:
    """Looks for a change in a thread, from `start` until `close`."""

    def __init__(self, folder: Path, nodes: list[Node]) -> None:
        self._folder = folder
        self._nodes = nodes
        self._record = nodes[0].record
        self._pacers = {host: LoginPacer(host) for host in self._record.hosts_with_files}
        self._missed_since_s: dict[Node, float] = {}
        self._found: Change | None = None
        self._is_closed = threading.Event()

    def start(self, states: Mapping[Node, State]) -> None:
        """Begin to look; the monitor keeps the nodes' `states` up to date."""
        threading.Thread(target=self._keep_looking, args=[states], daemon=True).start()

    def close(self) -> None:
        """Stop looking."""
        self._is_closed.set()

    def change(self) -> Change | None:
        """Return the change that the launcher has to act on, if there is one."""
        if HostsRecord.read(self._folder).has_changed_since(self._record):
            return "outdated"
        return self._found

    def look(self, states: Mapping[Node, State], now_s: float) -> Change | None:
        """Ask the hosts once, and return what has changed."""
        first, *sites = self._nodes
        needed = [first, *(site for site in sites if site.index in self._record.spread_sites)]
        for node in needed:
            if states[node] != "unreachable" or self._is_reached_by_others(node) is not False:
                self._missed_since_s.pop(node, None)
            elif (node is first and self._has_finished(states)) or self._is_overdue(node, now_s):
                return "lost"
        away = (host.name for host in self._record.away.values())
        if states[first] == "running" and any(map(self._is_usable, away)) and active_status(first):
            return "returned"
        return None

    def _keep_looking(self, states: Mapping[Node, State]) -> None:
        pause_s = min(self._record.deadline_s / _LOOKS_PER_DEADLINE, _PAUSE_MAX_S)
        seen: dict[Node, State] = dict.fromkeys(states, "running")
        due_s = time.monotonic() + pause_s
        while self._found is None and not self._is_closed.wait(_POLL_S):
            if states != seen or time.monotonic() >= due_s:
                seen = dict(states)
                self._found = self.look(seen, time.monotonic())
                due_s = time.monotonic() + pause_s

    def _has_finished(self, states: Mapping[Node, State]) -> bool:
        """Return whether the other hosts' programs have ended with the run's model."""
        first, *sites = self._nodes
        if any(states[site] == "running" for site in sites):
            return False
        with self._witnesses(first.host) as witnesses, suppress(RunFailed):
            return results.has_finished(witnesses) and is_spare(first.host, witnesses)
        return False

    def _is_overdue(self, node: Node, now_s: float) -> bool:
        patience_s = PATIENCE_DEADLINES * self._record.deadline_s
        if node not in self._missed_since_s:
            self._missed_since_s[node] = now_s
            notify(
                "host_missed",
                f"{node.host}: the other hosts do not reach it either; unless it returns within "
                f"{patience_s:.0f} s, the run goes on without it",
            )
        return now_s >= self._missed_since_s[node] + patience_s

    def _is_reached_by_others(self, node: Node) -> bool | None:
        first = self._nodes[0]
        if node.index is not None:
            can_tell = first.is_connected and first.host != LOCALHOST
            return is_syncer_alive(first, node.index) if can_tell else None
        with self._witnesses(first.host, LOCALHOST) as witnesses:
            return is_coordinator_reached(self._folder, witnesses)

    @contextmanager
    def _witnesses(self, *left_out: str) -> Iterator[list[Node]]:
        """Yield the sites on other hosts than these, as far as they answer."""
        # Logins of its own, as the monitor no longer renews those of sites that have ended.
        sites = [site for site in self._nodes[1:] if site.host not in left_out]
        witnesses = [Node(self._record, site.host, site.index) for site in sites]
        failures_of(self._connect, witnesses)
        try:
            yield [witness for witness in witnesses if witness.is_connected]
        finally:
            for witness in witnesses:
                witness.close()

    def _is_usable(self, host: str) -> bool:
        with closing(Node(self._record, host, None)) as visitor, suppress(RunFailed):
            self._connect(visitor)
            return not visitor.call_host(holdings.is_disk_full)
        return False

    def _connect(self, node: Node) -> None:
        with self._pacers[node.host].attempt():
            node.connect()
