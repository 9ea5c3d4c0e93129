"""What distance costs TCP, with the default settings of Linux and packets of 1500 bytes.

A connection begins with a window of ten packets, and does so again after a pause. The windows of
Reno and CUBIC under loss are those of RFC 8312, section 5.1.
"""

import math

SEGMENT_BYTES = 1460
INITIAL_WINDOW_BYTES = 10 * SEGMENT_BYTES
WINDOW_BYTES = 4 << 20
"""What one connection can have under way: the largest send buffer, `net.ipv4.tcp_wmem`."""


def window_rate(connections: int, round_trip_s: float) -> float:
    """Return the bytes per second that the windows of so many connections allow."""
    return connections * WINDOW_BYTES / round_trip_s


def slow_start_trips(num_bytes: float) -> float:
    """Return the round trips that are lost until so many bytes have left, or can be under way.

    The window doubles in each round trip. Before it is W, it has carried W in all: the work of one
    round trip, which is not lost.
    """
    return math.log2(max(1.0, num_bytes / (2 * INITIAL_WINDOW_BYTES)))


def startup_s(rate: float, round_trip_s: float) -> float:
    """Return what a large transfer loses to slow start after a pause.

    Args:
        rate: bytes per second of its path. Connections that share it start side by side.
    """
    return round_trip_s * slow_start_trips(min(rate * round_trip_s, WINDOW_BYTES))


def tolerated_loss(rate: float, connections: int, round_trip_s: float) -> float:
    """Return the share of lost packets above which so many connections cannot keep a rate."""
    window = rate * round_trip_s / connections / SEGMENT_BYTES
    reno = (1.2 / window) ** 2
    cubic = round_trip_s * math.pow(1.054 / window, 4 / 3)
    return min(1.0, max(reno, cubic))
