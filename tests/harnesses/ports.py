"""Loopback ports for servers that start later, or restart.

A port that was merely free may go to a parallel test first. These stay bound until this process
ends, without listening: the system gives them to nobody, and a server can still listen there.
"""

import atexit
import socket
from contextlib import ExitStack, suppress


def reserve_port(count: int = 1) -> int:
    """Reserve so many consecutive ports, and return the first."""
    while True:
        with ExitStack() as stack:
            first = _hold(stack, 0)
            with suppress(OSError, OverflowError):
                for port in range(first + 1, first + count):
                    _hold(stack, port)
                atexit.register(stack.pop_all().close)
                return first


def reserve_address() -> str:
    """Reserve a port, and return HOST:PORT."""
    return f"127.0.0.1:{reserve_port()}"


def _hold(stack: ExitStack, port: int) -> int:
    holder = stack.enter_context(socket.socket())
    holder.bind(("127.0.0.1", port))
    # Only after binding, which has to fail if another test has reserved the port.
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return int(holder.getsockname()[1])
