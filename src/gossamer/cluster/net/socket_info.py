"""What Linux knows of a TCP connection (`struct tcp_info` in linux/tcp.h), also inside gRPC.

gRPC does not hand out its sockets. But it sets a channel's or server's option
`grpc.keepalive_timeout_ms` on each of them as TCP_USER_TIMEOUT, so a unique value is a *mark* by
which they are found among the process's descriptors.

`TcpUsage` has the counts of a connection's sending direction.
"""

import ctypes
import re
import socket
import struct
import sys
import time
from collections.abc import Container, Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

# tcpi_state, last_data_recv, last_ack_recv, rtt, rttvar, bytes_received
_TCP_INFO = struct.Struct("=B51xII8xII52xQ")
_COOKIE = struct.Struct("=Q")
_SO_COOKIE = 57
_ESTABLISHED = 1
_SYN_SENT = 2
_PROBE_S = 0.02  # two ticks of the slowest kernel clock
# tcpi_rtt, total_retrans, min_rtt, data_segs_out, busy_time, rwnd_limited, sndbuf_limited
_USAGE_INFO = struct.Struct("=68xI28xI44xI4xI8xQQQ")
_NAME_BYTES = 16


class MarkedSocket(NamedTuple):
    """A reading of a socket that is connected, or connecting.

    Args:
        cookie: the kernel's number for the socket, which is never used again.
        has_data: the other end has sent bytes.
        no_data_s, no_ack_s: the time since its last bytes, and since its kernel's last packet.
        round_trip_s: the smoothed round-trip time plus its deviation, which follows a rise sooner.
    """

    descriptor: int
    mark: int
    cookie: int
    is_connected: bool
    has_data: bool
    no_data_s: float
    no_ack_s: float
    round_trip_s: float

    def shut_down(self) -> None:
        """Break the connection. gRPC notices that, and closes the socket."""
        if _option(self.descriptor, socket.SOL_SOCKET, _SO_COOKIE, _COOKIE) == (self.cookie,):
            libc().shutdown(self.descriptor, socket.SHUT_RDWR)


def marked_sockets(marks: Container[int]) -> Iterator[MarkedSocket]:
    """Yield this process's sockets that have one of these marks."""
    # One buffer for all descriptors, as this loop takes the GIL from a training step.
    mark = ctypes.c_uint32()
    size = ctypes.c_uint32(ctypes.sizeof(mark))
    option = socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, ctypes.byref(mark), ctypes.byref(size)
    getsockopt = libc().getsockopt
    for descriptor in range(_num_descriptors()):
        if getsockopt(descriptor, *option) != 0 or mark.value not in marks:
            continue
        reading = _read(descriptor, mark.value)
        if reading is not None:
            yield reading


@cache
def can_read_sockets() -> bool:
    """Return whether this system tells how long a socket has been silent; sandboxes may not."""
    if sys.platform != "linux":
        return False
    try:
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname(), timeout=1.0) as probe,
        ):
            time.sleep(_PROBE_S)
            reading = _read(probe.fileno(), mark=0)
        return reading is not None and reading.no_data_s > 0 and _num_descriptors() > 0
    except OSError:
        return False


def _read(descriptor: int, mark: int) -> MarkedSocket | None:
    info = _option(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO)
    cookie = _option(descriptor, socket.SOL_SOCKET, _SO_COOKIE, _COOKIE)
    if info is None or cookie is None:
        return None
    state, no_data_ms, no_ack_ms, round_trip_us, deviation_us, num_bytes = info
    if state not in (_ESTABLISHED, _SYN_SENT):
        return None
    return MarkedSocket(
        descriptor,
        mark,
        cookie[0],
        is_connected=state == _ESTABLISHED,
        has_data=num_bytes > 0,
        no_data_s=no_data_ms / 1e3,
        no_ack_s=no_ack_ms / 1e3,
        round_trip_s=(round_trip_us + deviation_us) / 1e6,
    )


def _option(
    descriptor: int, level: int, name: int, layout: struct.Struct
) -> tuple[int, ...] | None:
    """Return a socket's option; None if the descriptor is closed, or has no such option."""
    value = ctypes.create_string_buffer(layout.size)
    size = ctypes.c_uint32(layout.size)
    if libc().getsockopt(descriptor, level, name, value, ctypes.byref(size)) != 0:
        return None
    return layout.unpack(value) if size.value == layout.size else None


def _num_descriptors() -> int:
    """Return the size of the table of descriptors; 0 while no descriptor is free to ask with.

    A listing of /proc/self/fd would wait for the GIL after each entry, beside a training loop.
    """
    try:
        size = re.search(rb"FDSize:\s*(\d+)", Path("/proc/self/status").read_bytes())
    except OSError:
        return 0
    return int(size[1]) if size else 0


@cache
def libc() -> ctypes.PyDLL:
    """Return the C library, whose calls keep the GIL; a `socket.socket` would own a descriptor."""
    return ctypes.PyDLL(None)


class TcpUsage(NamedTuple):
    """A connection's round trips, and its sums since it was opened.

    Args:
        round_trip_s, least_round_trip_s: the current round-trip time, and the shortest.
        segments, repeated: packets with data that were sent, and how many of them a second time.
        busy_s: seconds in which it had data under way.
        window_limited_s: the part of `busy_s` in which its send buffer or the receiver's window
            held it back.
        congestion_control: its name, such as "cubic".
    """

    round_trip_s: float
    least_round_trip_s: float
    segments: int
    repeated: int
    busy_s: float
    window_limited_s: float
    congestion_control: str

    def since(self, earlier: TcpUsage | None) -> TcpUsage:
        """Return the sums since an earlier reading, if there is one."""
        if earlier is None:
            return self
        return self._replace(
            segments=(self.segments - earlier.segments) % 2**32,
            repeated=(self.repeated - earlier.repeated) % 2**32,
            busy_s=self.busy_s - earlier.busy_s,
            window_limited_s=self.window_limited_s - earlier.window_limited_s,
        )


def tcp_usage(connected: socket.socket) -> TcpUsage | None:
    """Return a socket's usage; None if it is closed or not TCP, or the system does not tell."""
    if sys.platform != "linux":
        return None
    try:
        info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _USAGE_INFO.size)
        name = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _NAME_BYTES)
    except OSError:
        return None
    if len(info) < _USAGE_INFO.size:  # before Linux 4.10
        return None
    trip_us, repeated, least_us, segments, busy_us, *limited_us = _USAGE_INFO.unpack(info)
    return TcpUsage(
        trip_us / 1e6,
        least_us / 1e6,
        segments,
        repeated,
        busy_us / 1e6,
        sum(limited_us) / 1e6,
        name.partition(b"\0")[0].decode("ascii", "replace"),
    )
