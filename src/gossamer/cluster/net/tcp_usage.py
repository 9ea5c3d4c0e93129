"""What Linux counts of a TCP connection's sending direction (`struct tcp_info` in linux/tcp.h)."""

import socket
import struct
import sys
from typing import NamedTuple

# tcpi_rtt, total_retrans, min_rtt, data_segs_out, busy_time, rwnd_limited, sndbuf_limited
_TCP_INFO = struct.Struct("=68xI28xI44xI4xI8xQQQ")
_NAME_BYTES = 16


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
        info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        name = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _NAME_BYTES)
    except OSError:
        return None
    if len(info) < _TCP_INFO.size:  # before Linux 4.10
        return None
    trip_us, repeated, least_us, segments, busy_us, *limited_us = _TCP_INFO.unpack(info)
    return TcpUsage(
        trip_us / 1e6,
        least_us / 1e6,
        segments,
        repeated,
        busy_us / 1e6,
        sum(limited_us) / 1e6,
        name.partition(b"\0")[0].decode("ascii", "replace"),
    )
