"""The launcher's counterpart on a host, which answers requests until the connection closes."""

import json
import os
import platform
import shutil
import sys
import threading
import time
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from typing import TypedDict

from gossamer.launch.ssh.host.folders import HOST_NAME, free_bytes, root

MARK = "@gossamer@"  # precedes each answer, as a login shell may print anything
HEARTBEAT_S = 30.0

_output_lock = threading.Lock()


class About(TypedDict):
    """A host's paths and name, and the two ends of the SSH connection to it, if there is one."""

    root: str
    free_bytes: int
    python: str
    python_version: str
    machine: str
    rsync: str
    name: str
    has_torch: bool
    client_address: str | None
    server_address: str | None
    server_port: str | None


def main() -> None:
    """Answer the requests on stdin. Each names a function, a folder or none, and arguments."""
    threading.Thread(target=_send_heartbeats, daemon=True).start()
    for line in sys.stdin:
        module, name, folder, arguments = json.loads(line)
        function = getattr(import_module(module), name)
        if folder is not None:
            arguments.insert(0, root() / folder)
        try:
            answer = {"value": function(*arguments)}
        except OSError as error:
            answer = {"error": str(error)}
        _write(answer)


def tell(elapsed_s: float, last_line: str) -> None:
    """Tell the launcher how far a long request is; that goes on if the launcher has gone."""
    with suppress(OSError):
        _write({"progress": [elapsed_s, last_line]})


def _write(answer: object) -> None:
    with _output_lock:
        print(f"{MARK}{json.dumps(answer)}", flush=True)


def _send_heartbeats() -> None:
    """Write empty lines, without which sshd takes hours to notice that the launcher has gone."""
    with suppress(OSError):
        while True:
            time.sleep(HEARTBEAT_S)
            with _output_lock:
                os.write(sys.stdout.fileno(), b"\n")


def describe() -> About:
    """Return what the launcher needs to know of this host."""
    names = ("client_address", "client_port", "server_address", "server_port")
    connection = dict(zip(names, os.environ.get("SSH_CONNECTION", "").split(), strict=False))
    return About(
        root=str(root()),
        free_bytes=free_bytes(),
        python=sys.executable,
        python_version=platform.python_version(),
        machine=platform.machine(),
        rsync=shutil.which("rsync") or "rsync",
        name=HOST_NAME,
        has_torch=find_spec("torch") is not None,
        client_address=connection.get("client_address"),
        server_address=connection.get("server_address"),
        server_port=connection.get("server_port"),
    )
