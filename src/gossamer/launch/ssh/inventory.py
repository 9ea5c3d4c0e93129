"""A project's runs over SSH as their hosts have them now, and the removal of ended ones."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gossamer.core.files.run_files import MODEL
from gossamer.core.shell import gossamer_command
from gossamer.launch.ssh import keys
from gossamer.launch.ssh.connection.node import Node, failures_of
from gossamer.launch.ssh.fetching import user_files
from gossamer.launch.ssh.fetching.download import check_inside
from gossamer.launch.ssh.host import authorized_keys, storage
from gossamer.launch.ssh.host.code_copy import is_environment_or_cache
from gossamer.launch.ssh.host.processes import FAILED, State
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify

_DEPTH_MAX = 3  # of a run's folder below the working folder


def run_folders(root: Path) -> list[Path]:
    """Return the folders of runs over SSH in a working folder, the oldest first."""
    prepared_at_s = {}
    for parent, folders, _ in os.walk(root):
        here = Path(parent)
        if prepared := keys.prepared_file(here):
            prepared_at_s[here] = prepared.stat().st_mtime
        is_deepest = len(here.relative_to(root).parts) == _DEPTH_MAX
        if prepared or is_deepest or here.name == ".git" or is_environment_or_cache(here):
            folders.clear()
    return sorted(prepared_at_s, key=prepared_at_s.__getitem__)


@dataclass
class RunOnHosts:
    """A run, its parts by host, and its present hosts that do not answer.

    Args:
        remote: its folder on the hosts, PROJECT/RUN.
        folder, record: None for a run of which only the hosts know.
    """

    remote: str
    folder: Path | None = None
    record: HostsRecord | None = None
    parts: dict[str, storage.StoredRun] = field(default_factory=dict)
    silent_hosts: list[str] = field(default_factory=list)
    host_folder: str = "~"

    @property
    def state(self) -> str:
        """Its state in a word, which is that of its coordinator."""
        if not self.parts:
            return "unknown" if self.silent_hosts and not self._is_removed else "removed"
        if self.record is None and not self.coordinators:  # its first host was not asked
            return "unknown"
        first_host = self.record.first_host if self.record else next(iter(self.coordinators))
        if first_host in self.silent_hosts:
            return "unknown"
        state = self.coordinators.get(first_host, "killed")
        if state == "killed":
            return "stopped" if self.record and self.record.was_stopped else "crashed"
        return "failed" if state in FAILED else state

    @property
    def coordinators(self) -> dict[str, State]:
        """The states of its present and former coordinators, by host."""
        return {
            host: part["states"]["coordinator"]
            for host, part in self.parts.items()
            if "coordinator" in part["states"]
        }

    @property
    def has_model_here(self) -> bool:
        """True if this machine has the model of the run's last end."""
        if self.folder is None or self.record is None:
            return False
        return self.record.has_model_here and (self.folder / MODEL).is_dir()

    @property
    def has_model_there(self) -> bool:
        """True if a host has a model of the run."""
        return any(part["has_model"] for part in self.parts.values())

    def reason_to_keep(self) -> str | None:
        """Return why it may not be removed from its hosts, and what to do; None if it may."""
        if self.folder is None:
            return "its folder is not among these; name it, or remove the run there by hand"
        stop = gossamer_command("stop", self.folder)
        if any("running" in part["states"].values() for part in self.parts.values()):
            return f"it is going on; to end it: {stop}"
        if self.has_model_here:
            return None
        if self.silent_hosts:
            return f"{', '.join(self.silent_hosts)} may have its model, and does not answer"
        if self.has_model_there:
            return f"its model has not been fetched; to do that: {stop}"
        return None

    @property
    def _is_removed(self) -> bool:
        return self.record is not None and self.record.is_removed


class Inventory:
    """The runs in some folders, and all else that their projects have on their hosts.

    Attributes:
        shared_bytes: of environments and data, by kind and host.
    """

    def __init__(self, folders: Sequence[Path]) -> None:
        self._runs: dict[str, RunOnHosts] = {}
        # Both by host and --host-folder. A login has the --activate of its newest run.
        self._logins: dict[tuple[str, str], Node] = {}
        self._projects: dict[tuple[str, str], set[str]] = {}
        self.shared_bytes: dict[str, dict[str, int]] = {}
        for folder in folders:
            record = HostsRecord.read(folder)
            self._runs[record.remote] = RunOnHosts(
                record.remote, folder, record, host_folder=record.host_folder
            )
            for host in record.hosts_with_files:
                node = Node(record, host, None)
                self._logins[_key_of(node)] = node
                self._projects.setdefault(_key_of(node), set()).add(record.remote.partition("/")[0])

    @property
    def runs(self) -> list[RunOnHosts]:
        """The runs, first those of the folders."""
        return list(self._runs.values())

    def survey(self) -> None:
        """Ask the hosts what they have, and warn of those that do not answer."""
        found: dict[tuple[str, str], dict[str, storage.StoredProject]] = {}

        def ask(node: Node) -> None:
            node.connect()
            projects = sorted(self._projects[_key_of(node)])
            found[_key_of(node)] = {name: node.call_host(storage.survey, name) for name in projects}

        for failure in failures_of(ask, list(self._logins.values())):
            notify("host_unreachable", failure)
        for run in self.runs:
            assert run.record
            present = dict.fromkeys(host.name for host in run.record.hosts)
            run.silent_hosts = [host for host in present if (host, run.host_folder) not in found]
        for key in filter(found.__contains__, self._logins):
            for project, stored in found[key].items():
                self._add(*key, project, stored)

    def close(self) -> None:
        """End all connections."""
        for node in self._logins.values():
            node.close()

    def remove_key(self, run: RunOnHosts) -> list[str]:
        """Remove a run's key, unless the run may be going on; return the failures."""

        def revoke(node: Node) -> None:
            node.call_host(authorized_keys.revoke, run.remote)

        if run.state == "unknown" or "running" in run.coordinators.values():
            return []  # on no host, as hosts may share their ~/.ssh
        logins = [self._logins[host, run.host_folder] for host in run.parts]
        return failures_of(revoke, logins)

    def remove(self, run: RunOnHosts, *, fetches_checkpoints: bool = True) -> list[str]:
        """Remove a run from the hosts that answer, after fetching the files that only they have.

        Returns the failures.
        """

        def remove(node: Node) -> None:
            assert run.folder and run.record
            for name in node.call_host(storage.nodes_in, run.remote):
                check_inside(node, name)
                own = node.beside(run.record, name)
                user_files.fetch_missing(run.folder, own, with_checkpoints=fetches_checkpoints)
            node.call_host(storage.remove_run, run.remote)

        assert run.folder
        failures = []
        for host in run.parts:  # in turn, as hosts may share their home
            failures += failures_of(remove, [self._logins[host, run.host_folder]])
        if not failures:
            HostsRecord.update(run.folder, {"is_removed": True})
            keys.remove(run.folder)
        return failures

    def remove_unused(self, *, keeps_newest: bool) -> tuple[int, list[str]]:
        """Remove environments and data that no run uses; return the freed bytes and failures."""
        freed = []

        def remove(node: Node) -> None:
            for project in sorted(self._projects[_key_of(node)]):
                freed.append(node.call_host(storage.remove_unused, project, keeps_newest))

        connected = [node for node in self._logins.values() if node.is_connected]
        failures = [failure for node in connected for failure in failures_of(remove, [node])]
        return sum(freed), failures

    def _add(
        self, host: str, host_folder: str, project: str, stored: storage.StoredProject
    ) -> None:
        for name, part in stored["runs"].items():
            remote = f"{project}/{name}"
            run = self._runs.setdefault(remote, RunOnHosts(remote, host_folder=host_folder))
            if run.host_folder == host_folder:  # else this is another name of its folder
                run.parts[host] = part
        for kind, size_bytes in stored["shared_bytes"].items():
            if size_bytes:
                by_host = self.shared_bytes.setdefault(kind, {})
                by_host[host] = by_host.get(host, 0) + size_bytes


def _key_of(node: Node) -> tuple[str, str]:
    return node.host, node.record.host_folder
