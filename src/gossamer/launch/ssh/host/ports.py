"""The run's port on a host: its reservation, and trials of the way to it.

During a trial the port greets each caller with the launcher's token and its own number. So a
caller knows that it has reached this host, and to which port a provider has mapped the dialled one.
"""

import socket
import ssl
import threading
from contextlib import ExitStack, suppress

DEFAULT_PORTS = list(range(7700, 7800))
_SEARCHED_PORTS = 1000
_DIAL_S = 5.0
_HANDSHAKE_S = 15.0  # on a link that the run keeps busy
_GREETING_BYTES_MAX = 200

_listeners: list[socket.socket] = []
_locks: dict[int, socket.socket] = {}  # they keep other launches away until the port is in use


def reserve(ports: list[int]) -> int | None:
    """Reserve the first free port, and return it; None if none is free."""
    for port in ports:
        # The UDP port of the same number is the lock. Unlike a file, it also holds against other
        # users and containers that share the host's ports.
        lock = socket.socket(type=socket.SOCK_DGRAM)
        try:
            lock.bind(("127.0.0.1", port))
            _listener_at(port).close()
        except OSError:
            lock.close()
            continue
        _locks[port] = lock
        return port
    return None


def reserve_consecutive(lowest: int, count: int) -> int:
    """Reserve so many consecutive free ports, and return the first. Raises `OSError`."""
    for first in range(lowest, lowest + _SEARCHED_PORTS, count):
        reserved = [port for port in range(first, first + count) if reserve([port])]
        if len(reserved) == count:
            return first
        for port in reserved:
            _locks.pop(port).close()
    raise OSError(f"no {count} consecutive ports from {lowest} on are free")


def any_free(count: int) -> list[int]:
    """Return so many ports that are free at the moment."""
    with ExitStack() as stack:
        held = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [server.getsockname()[1] for server in held]


def hand_over() -> list[socket.socket]:
    """Return the reservations, which last until the caller closes them."""
    locks = list(_locks.values())
    _locks.clear()
    return locks


def begin_trial(ports: list[int], token: str) -> int | None:
    """Reserve the first free port, and greet callers there. Return it; None if none is free."""
    port = reserve(ports)
    if port is not None:
        listener = _listener_at(port)
        _listeners.append(listener)
        greeting = f"{token} {port}\n".encode()
        threading.Thread(target=_greet, args=[listener, greeting], daemon=True).start()
    return port


def end_trials(kept: int | None) -> None:
    """Stop listening, and give up all reservations but one."""
    while _listeners:
        with _listeners.pop() as listener, suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts
    for port in set(_locks) - {kept}:
        _locks.pop(port).close()


def port_behind(host: str, port: int, token: str) -> int | None:
    """Return the port on trial that an address leads to; None if it leads to none."""
    try:
        with socket.create_connection((host, port), _DIAL_S) as way, way.makefile("rb") as stream:
            words = stream.readline(_GREETING_BYTES_MAX).split()
    except OSError, UnicodeError:
        return None
    is_own_greeting = len(words) == 2 and words[0] == token.encode()
    return int(words[1]) if is_own_greeting else None


def can_dial(host: str, port: int) -> bool:
    """Return whether this host can connect to an address."""
    try:
        socket.create_connection((host, port), _DIAL_S).close()
    except OSError, UnicodeError:
        return False
    return True


def has_run(host: str, port: int, authority: str) -> bool:
    """Return whether a process with a certificate of the run's `authority` answers at an address.

    A connection alone says little: a provider's proxy accepts it also for a machine that is gone.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the run's certificates name roles
    context.load_verify_locations(cadata=authority)
    context.set_alpn_protocols(["h2"])
    try:
        with socket.create_connection((host, port), _HANDSHAKE_S) as way, context.wrap_socket(way):
            return True
    except OSError, UnicodeError:
        return False


def _listener_at(port: int) -> socket.socket:
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", port))


def _greet(listener: socket.socket, greeting: bytes) -> None:
    with suppress(OSError):  # the trial has ended
        while True:
            caller, _ = listener.accept()
            with caller, suppress(OSError):
                caller.sendall(greeting)
