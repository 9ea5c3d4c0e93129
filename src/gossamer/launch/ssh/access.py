"""The way from the folder of a run over SSH to its coordinator, or else to its sites."""

import atexit
import shutil
import socket
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple, TypedDict

from gossamer.cluster.net.addresses import split_address
from gossamer.core.shell import gossamer_command
from gossamer.errors import RunFailed
from gossamer.launch.sites.site_file import COORDINATOR_FILE
from gossamer.launch.ssh import keys
from gossamer.launch.ssh.census import Census
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.fetching.download import Download
from gossamer.launch.ssh.fetching.results import fetch_records, has_finished
from gossamer.launch.ssh.host.processes import State
from gossamer.launch.ssh.host_watch import is_coordinator_reached
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify

_PROBE_S = 0.5


class FirstHostAway(RunFailed):
    """Raised if the first host does not answer, or has lost the coordinator's folder."""


class SiteStatus(TypedDict):
    """A site as its host sees it; `saved_round` is its newest on disk."""

    worker: int | None
    host: str
    state: State
    saved_round: int | None


class HostsStatus(TypedDict):
    """A run as the hosts see it that answer, while the first does not."""

    phase: str
    sites: list[SiteStatus]


class _Way(NamedTuple):
    """A login that forwards a port to the coordinator, and a site file with that port."""

    first: Node
    site_file: Path


_ways: dict[Path, _Way] = {}  # by run: the live page asks again and again


def reach(folder: Path, *, with_model: bool, with_best: bool = False) -> Path:
    """Return a site file that leads to the running coordinator; else the folder, now up to date.

    Raises `FirstHostAway`, unless the model is wanted, which the sites have too.
    """
    record = HostsRecord.read(folder)
    if record.is_fetched or record.is_removed:
        return folder
    if folder in _ways and _ways[folder].first.is_connected:
        return _ways[folder].site_file
    remote_port = record.port or split_address(keys.coordinator_file(folder).coordinator)[1]
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    first = nodes_of(record)[0]
    atexit.register(first.close)
    try:
        first.connect(f"-L127.0.0.1:{port}:localhost:{remote_port}")
        is_running = first.state() == "running"
        if not is_running:
            fetch_records(folder, first)
    except RunFailed as error:
        if not with_model:
            raise FirstHostAway(str(error)) from None
        is_running = False
    if not is_running:
        first.close()
        if with_model:
            from gossamer.launch.ssh.fetching.models import (
                fetch_model,  # only now, as it imports PyTorch
            )

            with closing(answering_hosts(folder)) as census:
                fetch_model(folder, Download(census.connected), with_best=with_best)
        return folder
    file = keys.coordinator_file(folder)
    if _is_forwarded(port):
        file = file.model_copy(update={"coordinator": f"127.0.0.1:{port}"})
    temporary = Path(tempfile.mkdtemp(prefix="gossamer-"))
    atexit.register(shutil.rmtree, temporary, ignore_errors=True)
    file.write(temporary)
    _ways[folder] = _Way(first, temporary / COORDINATOR_FILE)
    return _ways[folder].site_file


def answering_hosts(folder: Path) -> Census:
    """Log in to a run's hosts, and warn of those that are gone. Raises `RunFailed` if all are."""
    census = Census(HostsRecord.read(folder))
    gone = dict.fromkeys(node.host for node in census.nodes if not node.is_connected)
    troubles = [census.trouble_of(host) for host in gone]
    if census.silent and not census.connected:
        error = RunFailed("; ".join(troubles))
        if census.record.bucket:
            export = gossamer_command("export", census.record.bucket)
            error.add_note(f"for the model in the run's bucket: {export}")
        raise error
    for trouble in troubles:
        notify("host_unreachable", trouble)
    return census


def status_of_hosts(folder: Path) -> HostsStatus:
    """Return what the sites' hosts know of a run. Raises `RunFailed` if none answers."""
    with closing(answering_hosts(folder)) as census:
        sites = census.nodes[1:]
        if has_finished(census.connected):
            phase = "ended"
        elif is_coordinator_reached(folder, sites):
            phase = "running"
        else:
            phase = "no coordinator"
        return HostsStatus(phase=phase, sites=[_status_of(site) for site in sites])


def _status_of(site: Node) -> SiteStatus:
    from gossamer.launch.ssh.fetching.models import newest_round  # only now, as it imports PyTorch

    status = SiteStatus(worker=site.index, host=site.host, state="unreachable", saved_round=None)
    with suppress(RunFailed):
        status["state"] = site.state()
        status["saved_round"] = newest_round([site])
    return status


def _is_forwarded(port: int) -> bool:
    """Return whether a connection stays open; where sshd forbids forwarding, it closes at once."""
    try:
        probe = socket.create_connection(("127.0.0.1", port), _PROBE_S)
    except OSError:
        return False
    with probe:
        try:
            probe.recv(1)
        except OSError as error:
            return isinstance(error, TimeoutError)
    return False
