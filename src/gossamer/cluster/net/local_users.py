"""The rule for connections without certificates: both ends belong to the same user.

Loopback is open to all users of a machine. Linux tells who owns the socket at a connection's other
end (`struct inet_diag_req_v2` and `inet_diag_msg` in linux/inet_diag.h).
"""

import ctypes
import os
import socket
import struct
import sys
from functools import cache
from ipaddress import IPv4Address, IPv6Address, ip_address

from gossamer.cluster.net.socket_info import libc

Endpoint = tuple[str, int]  # an IP address or "localhost", and a port

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_IS_REQUEST = 1
_LISTEN = 10
_ANY = b"\xff" * 4
_HEADER = struct.Struct("=IHH8x")  # length, type and flags
_ANSWER = struct.Struct("=4xH10xxB62xII")  # type; the socket's state, user and inode


def owner_of_caller(caller: Endpoint, server: Endpoint) -> int | None:
    """Return the id of the user who has opened a connection; None if it has been closed."""
    address = _parsed(caller[0])
    found = _find((address, caller[1]), (_parsed(server[0], address.version), server[1]))
    return None if found is None or found[0] == _LISTEN else found[1]


def is_foreign_server(server: Endpoint) -> bool:
    """Return whether another user listens at a loopback address."""
    addresses = {_parsed(server[0], version) for version in (4, 6)}
    found = (_find((address, server[1]), (address, 0)) for address in addresses)
    return any(each is not None and each[1] != os.geteuid() for each in found)


@cache
def can_tell_users() -> bool:
    """Return whether this system names a socket's owner; sandboxes may not."""
    if sys.platform != "linux":
        return False
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as probe,
    ):
        return owner_of_caller(probe.getsockname(), server.getsockname()) == os.geteuid()


def _parsed(host: str, version: int = 4) -> IPv4Address | IPv6Address:
    """Return a host's address; "localhost" has one of each `version`."""
    if host == "localhost":
        return ip_address("127.0.0.1" if version == 4 else "::1")
    return ip_address(host.removeprefix("::ffff:"))


def _find(
    own: tuple[IPv4Address | IPv6Address, int], other: tuple[IPv4Address | IPv6Address, int]
) -> tuple[int, int] | None:
    """Return state and user of the open socket between two ends, else of a listener at `own`."""
    family = socket.AF_INET if own[0].version == 4 else socket.AF_INET6
    ends = struct.pack("!HH16s16s4x", own[1], other[1], own[0].packed, other[0].packed)
    query = bytes([family, socket.IPPROTO_TCP, 0, 0]) + _ANY + ends + 2 * _ANY  # states; cookie
    request = _HEADER.pack(_HEADER.size + len(query), _SOCK_DIAG_BY_FAMILY, _IS_REQUEST) + query
    answer = ctypes.create_string_buffer(_ANSWER.size)
    # These calls keep the GIL, for which each would otherwise wait beside a training loop.
    kernel = libc().socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)
    libc().send(kernel, request, ctypes.c_size_t(len(request)), 0)
    libc().recv(kernel, answer, ctypes.c_size_t(_ANSWER.size), int(socket.MSG_DONTWAIT))
    libc().close(kernel)
    kind, state, user, inode = _ANSWER.unpack(answer)
    return (state, user) if kind == _SOCK_DIAG_BY_FAMILY and inode else None  # or it names root
