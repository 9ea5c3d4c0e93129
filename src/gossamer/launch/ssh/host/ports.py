"""The coordinator's port on a host: its reservation, and trials of the way to it."""

import socket
from typing import IO

from gossamer.launch.ssh.host.folders import HOST_NAME, make_root, try_lock

DEFAULT_PORTS = list(range(7700, 7800))
_DIAL_S = 5.0

_listeners: list[socket.socket] = []
_locks: list[IO[bytes]] = []  # they keep other launches away while the coordinator loads


def listen(ports: list[int]) -> int | None:
    """Reserve the first free port, and listen there. Return it; None if none is free."""
    for port in ports:
        lock = try_lock(make_root() / f".{HOST_NAME}-{port}.lock")
        if lock is None:
            continue
        try:
            _listeners.append(_listener_at(port))
        except OSError:
            lock.close()
            continue
        _locks.append(lock)
        return port
    return None


def _listener_at(port: int) -> socket.socket:
    backlog = socket.SOMAXCONN  # as each host's `dial` stays in the queue
    if socket.has_dualstack_ipv6():
        family = socket.AF_INET6
        return socket.create_server(("", port), family=family, dualstack_ipv6=True, backlog=backlog)
    return socket.create_server(("", port), backlog=backlog)


def hand_over() -> list[IO[bytes]]:
    """Stop listening, and return the reservations, which last until the caller closes them."""
    while _listeners:
        _listeners.pop().close()
    locks = list(_locks)
    _locks.clear()
    return locks


def can_dial(host: str, port: int) -> bool:
    """Return whether this host can connect to an address."""
    try:
        socket.create_connection((host, port), timeout=_DIAL_S).close()
    except (OSError, UnicodeError):
        return False
    return True
