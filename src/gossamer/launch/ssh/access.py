"""The way from the folder of a run over SSH to its coordinator."""

import atexit
import shutil
import socket
import tempfile
from pathlib import Path
from typing import NamedTuple

from gossamer.cluster.net.addresses import split_address
from gossamer.launch.site_file import COORDINATOR_FILE, read_site_file
from gossamer.launch.ssh.node import Node, nodes_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.results import fetch_records

_PROBE_S = 0.5


class _Way(NamedTuple):
    """A login that forwards a port to the coordinator, and a site file with that port."""

    first: Node
    site_file: Path


_ways: dict[Path, _Way] = {}  # by run: the live page asks again and again


def reach(folder: Path, *, with_model: bool) -> Path:
    """Return a site file that leads to the running coordinator; else the folder, now up to date."""
    record = HostsRecord.read(folder)
    if record.is_fetched or record.is_removed:
        return folder
    if folder in _ways and _ways[folder].first.is_connected:
        return _ways[folder].site_file
    file = read_site_file(folder / COORDINATOR_FILE)
    remote_port = record.port or split_address(file.coordinator)[1]
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    first = nodes_of(record)[0]
    atexit.register(first.close)
    first.connect(f"-L127.0.0.1:{port}:localhost:{remote_port}")
    if first.state() != "running":
        fetch_records(folder, first, with_model=with_model)
        first.close()
        return folder
    if _is_forwarded(port):
        file = file.model_copy(update={"coordinator": f"127.0.0.1:{port}"})
    temporary = Path(tempfile.mkdtemp(prefix=".tunnel-", dir=folder))
    atexit.register(shutil.rmtree, temporary, ignore_errors=True)
    file.write(temporary)
    _ways[folder] = _Way(first, temporary / COORDINATOR_FILE)
    return _ways[folder].site_file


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
