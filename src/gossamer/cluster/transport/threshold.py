"""The size from which the payloads to one peer are pushed, and not sent in chunks.

Chunks go over the one connection that is there anyway. Pushing takes less CPU time, and as many
connections as the path needs, but only pushed payloads measure that. Time is passed in.

A *thin line* is a slow link that one connection fills. There gRPC's threads would wake for each
packet, so small payloads are pushed too. They do not search for more connections: the line's other
traffic would mislead the search, and each connection adds CPU time.
"""

import math

from gossamer.cluster.transport.growth import SHORT_S, SLOW_RATE, PathState

FACTOR = 16
"""The factor by which a path moves the usual size, up or down."""

_SLOW_ROUND_TRIPS, _SLOW_S = 12, 1.0  # more than TCP's slow start explains
_HOLDS_S = 600.0  # without a search, during which the path may change


class PushThreshold:
    """A sender's choice between chunks and pushing, for its path to one peer."""

    def __init__(self) -> None:
        self._round_trip_s = math.inf
        self._factor = 1.0
        self._holds_until = -math.inf
        self._thin_until = -math.inf

    def factor(self, now: float, *, is_clear: bool) -> float:
        """Return by how much to multiply `Limits.chunked_max`.

        Args:
            is_clear: the path has no tunnel, which is gRPC too, and no full queue, in which
                receipts would wait long.
        """
        if self.is_thin(now):
            return 1 / FACTOR if is_clear else FACTOR
        return self._factor if now < self._holds_until else 1.0

    def is_thin(self, now: float) -> bool:
        """Return whether the path has lately been found to be a thin line."""
        return now < self._thin_until

    def note_round_trip(self, seconds: float) -> None:
        """Note the time from a message's header to the receiver's "go"."""
        self._round_trip_s = min(self._round_trip_s, seconds)

    def note_chunks(self, seconds: float, now: float) -> None:
        """Note how long a payload took in chunks; a slow one on a long path starts a trial."""
        is_slow = seconds > max(_SLOW_ROUND_TRIPS * self._round_trip_s, _SLOW_S)
        if is_slow and self._round_trip_s >= SHORT_S and now >= self._holds_until:
            self._factor, self._holds_until = 1 / FACTOR, math.inf

    def note_path(self, path: PathState, link_rate: float, now: float) -> None:
        """Note what pushed payloads have measured.

        Args:
            link_rate: the throughput of all paths together; one that shares a link is not slow for
                that.
        """
        if path.connections > 1:
            self._factor, self._holds_until = 1 / FACTOR, math.inf
            self._thin_until = -math.inf
        elif path.rate is not None and path.is_settled:
            self._factor = 1.0
            self._holds_until = now + _HOLDS_S
            is_thin = max(path.rate, link_rate) < SLOW_RATE
            self._thin_until = self._holds_until if is_thin else -math.inf
