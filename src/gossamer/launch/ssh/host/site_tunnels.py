"""A site's tunnels to the other sites' hosts, which spare their traffic the way by the first host.

As a program, this module keeps two tunnels to each peer until the site ends, and lists the open
ones for `cluster.relay.forwards`. Without one, the site's processes use the coordinator's relay.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import IO, TypedDict

from gossamer.launch.ssh.host import authorized_keys, ports, processes, tunnel
from gossamer.launch.ssh.host.folders import (
    FORWARDS,
    MEMBER_PORTS,
    is_running,
    try_lock,
    write_private,
)

_PEERS = "tunnel-peers.json"
_LOCK = "tunnel-peers.lock"
_LOOK_S = 0.5
_DENIED = b"administratively prohibited"  # which ssh logs from the level INFO on
_SAID_BYTES = 2**16  # a denial comes at the first connection, after at most a banner


class Listening(TypedDict):
    """The ports of a running site's worker and syncers, by member, and the time of its start."""

    ports: dict[str, int]
    since_s: float


class Peer(Listening):
    """Another site, and the logins that may lead to its host, the likeliest first."""

    host: str
    logins: list[tunnel.SshLogin]


def prepare(folder: Path, on_first_host: list[str]) -> None:
    """Forget a node's former peers, and tell it the members that run on the first host."""
    (folder / _PEERS).unlink(missing_ok=True)
    (folder / FORWARDS).mkdir(exist_ok=True)
    write_private(folder / FORWARDS / "first-host", " ".join(on_first_host))


def begin(folder: Path) -> Listening | None:
    """Run this program for a site, and return where the site listens; None if it takes no part."""
    is_prepared = (folder / FORWARDS).exists()
    if not is_prepared or not is_running(folder):
        return None
    processes.run_beside(folder, __name__)
    path = folder / MEMBER_PORTS
    return Listening(ports=json.loads(path.read_bytes()), since_s=path.stat().st_mtime)


def set_peers(folder: Path, peers: dict[str, Peer | None]) -> None:
    """Give a site its peers by their nodes' names; one that is None stays as the site knows it."""
    known = _peers_of(folder)
    kept = {name: peer for name, peer in known.items() if name in peers}
    new = {name: peer for name, peer in peers.items() if peer}
    write_private(folder / _PEERS, json.dumps(kept | new))


def _peers_of(folder: Path) -> dict[str, Peer]:
    try:
        return dict(json.loads((folder / _PEERS).read_bytes()))
    except FileNotFoundError:
        return {}


class _Tunnel:
    """A thread that keeps one `ssh` to a peer open, for "control" or "bulk" traffic."""

    def __init__(self, folder: Path, name: str, peer: Peer, traffic: str) -> None:
        self.peer = peer
        self._folder = folder
        self._traffic = traffic
        self._known_hosts = f"tunnel-known-{name}-{traffic}"
        self._logins = peer["logins"]
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._keep_open, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join()

    def _keep_open(self) -> None:
        is_first_attempt = True
        pause_s = 0.0
        while not self._is_closed.wait(pause_s):
            failures = self._try_logins()
            if not failures:
                pause_s = tunnel.RETRY_S
            elif any(map(tunnel.is_refusal, failures)):
                pause_s = tunnel.REFUSED_RETRY_S
            else:
                pause_s = min(2 * pause_s + tunnel.RETRY_S, tunnel.REFUSED_RETRY_S)
            # Later failures mostly mean a lost host, of which the launcher tells.
            if failures and is_first_attempt and self._traffic == "bulk":
                problem = f"no tunnel to {self.peer['host']} ({failures[0]})"
                print(f"{problem}; messages to it pass through the first host", flush=True)
            is_first_attempt = False

    def _try_logins(self) -> list[str]:
        """Use the first login that works until its tunnel ends; without one, return why not."""
        failures = []
        for login in self._logins:
            try:
                self._run_ssh(login)
            except OSError as error:
                failures.append(str(error))
            else:
                self._logins = [login]
                return []
        return failures

    def _run_ssh(self, login: tunnel.SshLogin) -> None:
        """Return when the tunnel has ended. Raises `OSError` if it leads nowhere."""
        remote = self.peer["ports"]
        local = dict(zip(remote, ports.any_free(len(remote)), strict=True))
        tunnel.store_host_keys(self._folder / self._known_hosts, login)
        forwarded = {local[member]: port for member, port in remote.items()}
        words = tunnel.forwarding(login, forwarded, self._known_hosts, log_level="INFO")
        with (
            tempfile.TemporaryFile() as said,
            subprocess.Popen(
                words, cwd=self._folder, stdin=subprocess.PIPE, stdout=said, stderr=said
            ) as ssh,
        ):
            try:
                was_open = self._list_while_open(ssh, local, said)
            finally:
                ssh.kill()
                for member in local:
                    self._file_of(member).unlink(missing_ok=True)
            if not was_open and not self._is_closed.is_set():
                said.seek(0)
                raise OSError(tunnel.last_line(said.read()))

    def _list_while_open(
        self, ssh: subprocess.Popen[bytes], local: dict[str, int], said: IO[bytes]
    ) -> bool:
        is_open = False
        while not self._is_closed.wait(_LOOK_S) and ssh.poll() is None:
            # The sshd may forbid forwarding, or be that of a cloned machine with the same host key.
            if _DENIED in os.pread(said.fileno(), _SAID_BYTES, 0):
                raise OSError("the sshd refuses to forward to the site's ports")
            # ssh listens only once it has logged in.
            if not is_open and all(ports.can_dial("127.0.0.1", port) for port in local.values()):
                is_open = True
                for member, port in local.items():
                    write_private(self._file_of(member), f"127.0.0.1:{port}")
        return is_open

    def _file_of(self, member: str) -> Path:
        return self._folder / FORWARDS / f"{member}.{self._traffic}"


def _follow_peers(folder: Path) -> None:
    tunnels: dict[tuple[str, str], _Tunnel] = {}  # by peer and traffic
    while True:
        peers = _peers_of(folder)
        for (name, traffic), opened in list(tunnels.items()):
            if peers.get(name) != opened.peer:
                tunnels.pop((name, traffic)).close()
        for name, peer in peers.items():
            for traffic in ("control", "bulk"):
                if (name, traffic) not in tunnels:
                    tunnels[name, traffic] = _Tunnel(folder, name, peer, traffic)
        time.sleep(_LOOK_S)


def _main(folder: Path) -> None:
    lock = try_lock(folder / _LOCK)
    if lock is None:  # an earlier launcher has started this program
        return
    threading.Thread(target=_follow_peers, args=[folder], daemon=True).start()
    try:
        authorized_keys.withdraw_at_end(folder)
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)  # this process leads a group of itself and its ssh


if __name__ == "__main__":
    _main(Path(sys.argv[1]))
