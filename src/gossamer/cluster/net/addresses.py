"""Parses HOST:PORT addresses, and probes whether a process listens at one."""

import asyncio
import contextlib
import ipaddress
import os
import socket
from pathlib import Path
from typing import Literal

from gossamer.errors import ConfigError

Answer = Literal["accepted", "refused", "silent"]

BULK_VARIABLE = "GOSSAMER_COORDINATOR_BULK"  # see `bulk_address`


def split_address(address: str) -> tuple[str, int]:
    """Return host and port of "HOST:PORT" or "[IPv6]:PORT". Raises `ConfigError`."""
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise ConfigError(f"an address is HOST:PORT or [IPV6]:PORT, got {address!r}")
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """Return "HOST:PORT", with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def checked_data_port(port: object, listen: str, advertise: str | None) -> int | None:
    """Return the number of a process's data port; None: any free one. Raises `ConfigError`."""
    if port is None:
        return None
    if not isinstance(port, int) or isinstance(port, bool) or not 0 <= port <= 65535:
        raise ConfigError(
            f"the data port is a number from 1 to 65535, or 0 for any free one; got {port!r}"
        )
    own = split_address(listen)[1]
    if port not in (0, own) and advertise is not None and port == split_address(advertise)[1]:
        raise ConfigError(
            f"the data port {port} is that of the advertised address {advertise}, which leads to "
            f"{listen}; to use one port only, give the number at which this process listens"
        )
    return port or None


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or "localhost"."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_wildcard(host: str) -> bool:
    """Return whether `host` stands for all interfaces, and so cannot be connected to."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return host in ("", "*")


def reachable(address: str, *, name: str = "127.0.0.1") -> str:
    """Return the address at which to connect to a server that listens at `address`.

    Args:
        name: the name of this host, which replaces a wildcard; the default suits local processes.
    """
    host, port = split_address(address)
    return join_address(name, port) if is_wildcard(host) else address


def own_host_towards(host: str) -> str:
    """Return the address from which this machine would connect to `host`. Raises `OSError`."""
    for family, kind, _, _, address in sorted(socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)):
        with contextlib.suppress(OSError), socket.socket(family, kind) as unused:
            unused.connect(address)  # this only looks the route up, and sends nothing
            return str(unused.getsockname()[0])
    raise OSError(f"no route leads to {host}")


def check_dialable(address: str, given_as: str) -> None:
    """Raise `ConfigError` unless `address` names one host and one port."""
    host, port = split_address(address)
    if is_wildcard(host) or port == 0:
        raise ConfigError(
            f"{given_as}: nobody can connect to {address}; give a host and a fixed port, such as "
            f"10.0.0.1:7700"
        )


def advertised(listen: str, advertise: str | None, coordinator: str) -> str | None:
    """Return the address that peers are given, if it is not `listen`; see `with_port_of`.

    A process that listens on all interfaces names the one that leads to the coordinator.
    """
    if advertise is not None or not is_wildcard(split_address(listen)[0]):
        return advertise
    try:
        return join_address(own_host_towards(split_address(coordinator)[0]), 0)
    except OSError:  # only a proxy leads there, so nobody could dial this process anyway
        return "127.0.0.1:0"


def with_port_of(bound: str, advertise: str | None) -> str | None:
    """Return an advertised address, in which port 0 stands for the one that is listened at."""
    if advertise is None or not advertise.endswith(":0"):
        return advertise
    return join_address(split_address(advertise)[0], split_address(bound)[1])


def bulk_address(coordinator: str) -> str:
    """Return the address at which connections with large payloads reach the coordinator.

    All connections in an SSH tunnel share one queue, in which a heartbeat would wait behind
    megabytes. So a site of `launch --tunnel` has a second tunnel for these.
    """
    return os.environ.get(BULK_VARIABLE) or coordinator


def network_id() -> str:
    """Return a text that is the same for processes which have the same network interfaces."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{boot} {Path('/proc/self/ns/net').readlink()}"  # containers share the first
    except OSError:
        return socket.gethostname()


async def dial(address: str, timeout_s: float) -> Answer:
    """Open and close a TCP connection to `address`, and return how its host answered."""
    host, port = split_address(address)
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await asyncio.open_connection(host, port)
    except ConnectionRefusedError:
        return "refused"
    except OSError, UnicodeError:  # a time-out, no route, no such host or no name for one
        return "silent"
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return "accepted"
