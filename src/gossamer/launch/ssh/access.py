"""The way from the folder of a run over SSH to its coordinator, and to the files on its hosts."""

import atexit
import json
import re
import shutil
import socket
import tempfile
from contextlib import suppress
from pathlib import Path

from gossamer.cluster.net.addresses import split_address
from gossamer.launch.site_file import COORDINATOR_FILE, STORE_FILE, read_site_file
from gossamer.launch.ssh.agent import LOG
from gossamer.launch.ssh.node import Node, nodes_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.utils.run_files import DELIVERED, DELIVERED_RECIPE

_tunnels: dict[Path, tuple[Node, Path]] = {}  # by run: the live page asks again and again


def reach(folder: Path, *, with_model: bool) -> Path:
    """Return a site file that leads to the running coordinator; else the folder, now up to date."""
    if (record := HostsRecord.read(folder)).is_fetched:
        return folder
    if folder not in _tunnels or not _tunnels[folder][0].is_connected:
        file, first = read_site_file(folder / COORDINATOR_FILE), nodes_of(record)[0]
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        atexit.register(first.close)
        first.connect(f"-L127.0.0.1:{port}:localhost:{split_address(file.coordinator)[1]}")
        if first.call("state") != "running":
            fetch_records(folder, first, with_model=with_model)
            first.close()
            return folder
        # Where sshd forbids forwarding, the connection closes at once, and the address stays.
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), 0.5) as probe:
            try:
                probe.recv(1)
            except TimeoutError:
                file = file.model_copy(update={"coordinator": f"127.0.0.1:{port}"})
        temporary = Path(tempfile.mkdtemp(prefix=".tunnel-", dir=folder))
        atexit.register(shutil.rmtree, temporary, ignore_errors=True)
        file.write(temporary)
        _tunnels[folder] = first, temporary / COORDINATOR_FILE
    return _tunnels[folder][1]


def fetch_records(folder: Path, node: Node, *, with_model: bool = False) -> None:
    """Copy a node's log and journals here; from the coordinator also its store and the model."""
    node.copy(".", folder / node.name, files=[LOG])
    wanted, options = ["/worker-*/", "/syncer-*/", "/*/metrics*"], []
    if node.index is None:
        wanted = [*wanted[1:], f"/{STORE_FILE}*", f"/{DELIVERED}" + ("/***" if with_model else "/")]
        options = ["--delete", "--exclude=*.address"]
    node.copy("run", folder, *options, *(f"--include={name}" for name in wanted), "--exclude=*")
    # A recipe's paths lead into the host's copy of the working folder.
    there = rf'"[^"]*/{re.escape(node.record.remote)}/site-\d+/code'
    here = json.dumps(str(node.record.directory))[:-1]
    for path in (folder / DELIVERED).rglob(DELIVERED_RECIPE) if with_model else ():
        path.write_text(re.sub(there, lambda _: here, path.read_text("utf-8")), "utf-8")
