"""The rules for one path: its connections, how far each sends ahead, and what is pushed on them.

One TCP connection moves a window in each round trip, and the kernel's buffers and lost packets
limit that window. So a long path may need many. Only a trial tells such a path from one whose link
is full: the count is multiplied for as long as the rate follows. Nothing here has a clock or a
thread, or needs the kernel's counts, which do not cover the whole of a path through a tunnel.

On a slow link, other traffic moves the rate more than a trial does. So there a queue, where the
kernel sees one, counts as proof that the link is full.

`PushThreshold` is the size from which the payloads to one peer are pushed, and not sent in chunks.
Chunks go over the one connection that is there anyway. Pushing takes less CPU time, and as many
connections as the path needs, but only pushed payloads measure that. Time is passed in.

A *thin line* is a slow link that one connection fills. There gRPC's threads would wake for each
packet, so small payloads are pushed too. They do not search for more connections: the line's other
traffic would mislead the search, and each connection adds CPU time.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

CONNECTIONS_MAX = 64  # of one path
SHORT_S = 0.005  # a shorter round trip limits no connection: 4 MB in this time are 6 Gbit/s
_SLOW_RATE = 2.5e6  # bytes per second, below which a path or link is slow

_STEPS_OF_FOUR_UNTIL = 16  # connections; from there on they double
_GAIN_LEAST = 0.25  # of the rate; a smaller rise may be noise
_FALL_LEAST, _FALLEN_SAMPLES = 0.2, 2  # of the best rate of a search, so often in a row
_FALL_FOR_FEWER = 0.5  # a full link's rate swings by less than that, as TCP backs off and recovers
_USED_LEAST = 0.25  # of what each connection can carry; below that something else is the limit
_WARM_ROUND_TRIPS = 6  # TCP's slow start, which is not measured
_SAMPLE_ROUND_TRIPS = 4
_SAMPLE_S_LEAST = 0.25
_SAMPLE_BYTES_LEAST = 1 << 17
_REVIEW_LEAST, _REVIEW_MAX = 16, 256  # samples between two searches

_AHEAD_ROUND_TRIPS = 4
_UNDER_WAY_ROUND_TRIPS = 8  # those sent ahead, and a "go" and a verdict in full queues
_AHEAD_S_LEAST = 0.1  # a busy process may not read for so long
FACTOR = 16
"""The factor by which a path moves the usual size, up or down."""

_SLOW_ROUND_TRIPS, _SLOW_S = 12, 1.0  # more than TCP's slow start explains
_HOLDS_S = 600.0  # without a search, during which the path may change


@dataclass(frozen=True, slots=True)
class PathState:
    """The measurements of the path to one data port.

    Args:
        connections: the number of connections in use.
        is_settled: no other count is being tried.
        round_trip_s: the shortest so far.
        rate: the throughput of the last sample, in bytes per second; None before the first.
        connection_rate: the most that each connection has carried, in the last search.
    """

    connections: int
    is_settled: bool
    round_trip_s: float
    rate: float | None
    connection_rate: float | None

    @property
    def bytes_under_way(self) -> int:
        """Return how many bytes have to be announced and not yet taken, to keep the path full."""
        if self.rate is None or self.round_trip_s < SHORT_S:
            return 0
        hoped = 0.0 if self.is_settled else self.connections * (self.connection_rate or 0.0)
        return round(_UNDER_WAY_ROUND_TRIPS * self.round_trip_s * max(self.rate, hoped))


class _Level(NamedTuple):
    """A count of connections, its rate, and the rate of the sender's other paths meanwhile."""

    connections: int
    rate: float
    other_rate: float
    is_link_full: bool = False

    def gain_over(self, other: _Level) -> float:
        """Return by how much the rate is higher, without what was taken from other paths."""
        return self.rate - other.rate - max(other.other_rate - self.other_rate, 0.0)


class ConnectionSearch:
    """The search for the number of connections that fills a path. It goes on across payloads.

    Attributes:
        count: the number of connections to use now.
        round_trip_s: the shortest so far; infinite before the first.
    """

    def __init__(self) -> None:
        self.count = 1
        self.round_trip_s = math.inf
        self._rate: float | None = None
        self._levels: list[_Level] = []  # of the last search
        self._samples_left = 0  # until the next search; 0 during one
        self._review = _REVIEW_LEAST
        self._low_samples = 0
        self._warm_s = 0.0
        self._sample_s = 0.0
        self._sample_bytes = 0
        self._other_bytes = 0

    @property
    def is_short(self) -> bool:
        """Return whether the round trip is too short to limit a connection."""
        return self.round_trip_s < SHORT_S

    @property
    def is_settled(self) -> bool:
        """Return whether no search is going on."""
        return self.is_short or self._samples_left > 0

    @property
    def ahead_s(self) -> float:
        """Return the time for which a connection sends ahead."""
        return max(_AHEAD_ROUND_TRIPS * self.round_trip_s, _AHEAD_S_LEAST)

    def state(self) -> PathState:
        """Return what has been measured."""
        return PathState(
            self.count, self.is_settled, self.round_trip_s, self._rate, self._connection_rate()
        )

    def note_round_trip(self, seconds: float) -> None:
        """Note the time from a ping on an idle connection to its receipt."""
        self.round_trip_s = min(self.round_trip_s, seconds)
        if self.is_short:
            self._use(1)

    def note_pause(self, seconds: float) -> None:
        """Note that nothing was to be sent for so long; TCP then begins slowly again."""
        if seconds > self.round_trip_s + _SAMPLE_S_LEAST:
            self._warm_s = 0.0

    def note_moved(
        self,
        num_bytes: int,
        seconds: float,
        other_bytes: int = 0,
        has_queue: Callable[[], bool] = lambda: False,
    ) -> None:
        """Note what has arrived in a time in which all connections had work.

        Args:
            other_bytes: the bytes on the sender's other paths. More connections take a larger share
                of a link that is full, and paths that counted that as a gain would outbid each
                other.
            has_queue: returns whether the path's packets are known to wait in a queue.
        """
        if self._warm_s < _WARM_ROUND_TRIPS * self.round_trip_s:
            self._warm_s += seconds
            return
        self._sample_bytes += num_bytes
        self._other_bytes += other_bytes
        self._sample_s += seconds
        needed_s = max(_SAMPLE_ROUND_TRIPS * self.round_trip_s, _SAMPLE_S_LEAST)
        if self._sample_s < needed_s or self._sample_bytes < _SAMPLE_BYTES_LEAST:
            return
        self._rate = self._sample_bytes / self._sample_s
        is_link_full = self._rate < _SLOW_RATE and has_queue()
        level = _Level(self.count, self._rate, self._other_bytes / self._sample_s, is_link_full)
        self._sample_bytes = self._other_bytes = 0
        self._sample_s = 0.0
        if self.is_short:
            return
        if self._samples_left == 0:
            self._search(level)
        else:
            self._watch(level)

    def _search(self, level: _Level) -> None:
        """Try more connections if the last step has paid, or else settle."""
        before = self._levels[-1] if self._levels else _Level(self.count, 0.0, 0.0)
        count = before.connections
        self._levels.append(level)
        has_paid = level.gain_over(before) >= _GAIN_LEAST * before.rate
        if has_paid and self._may_need_more(level):
            factor = 4 if 4 * self.count <= _STEPS_OF_FOUR_UNTIL else 2
            self._use(min(factor * self.count, CONNECTIONS_MAX))
            return
        self._samples_left = _REVIEW_MAX
        if count == 1:
            self._samples_left = self._review  # soon at first: a busy moment may have misled it
            self._review = min(2 * self._review, _REVIEW_MAX)
        if not has_paid:  # a count that has paid is doubled: too few cost far more than too many
            has_harmed = level.rate < (1 - _FALL_LEAST) * before.rate  # threads take CPU time
            has_reserve = len(self._levels) > 2 and not has_harmed
            self._use(min(2 * count, self.count) if has_reserve else count)

    def _watch(self, level: _Level) -> None:
        """Search again if the rate has fallen, and from time to time, as paths change.

        On a lossy path it always falls at first: a new connection's window shrinks loss by loss.
        """
        best = max(self._levels, key=lambda each: each.rate)
        fall = _FALL_LEAST if self._may_need_more(level) else _FALL_FOR_FEWER
        is_low = best.gain_over(level) > fall * best.rate
        self._low_samples = self._low_samples + 1 if is_low else 0
        self._samples_left -= 1
        has_fallen = self._low_samples == _FALLEN_SAMPLES
        if has_fallen and self._may_need_more(level):
            self._levels = []
            self._samples_left = self._low_samples = 0
            self._search(level)
        elif has_fallen or self._samples_left == 0:
            self._levels = []
            self._samples_left = self._low_samples = 0
            self._use(max(1, self.count // 4))  # so the count can fall as well

    def _may_need_more(self, level: _Level) -> bool:
        """Return whether the connections may be the limit, and there can be more.

        Where the processor is, the rate varies widely, and each fall would add to their number.
        """
        if level.is_link_full:
            return False
        capacity = level.connections * (self._connection_rate() or 0.0)
        return self.count < CONNECTIONS_MAX and level.rate >= _USED_LEAST * capacity

    def _connection_rate(self) -> float | None:
        return max((each.rate / each.connections for each in self._levels), default=None)

    def _use(self, count: int) -> None:
        if count != self.count:
            self.count = count
            self._warm_s = self._sample_s = 0.0
            self._sample_bytes = self._other_bytes = 0


class SendWindow:
    """The bytes that one connection has delivered lately, which it may also have under way.

    So all connections finish what they were dealt at about the same time, and a slow one does
    not hold the end of a payload. Time without work does not count.
    """

    def __init__(self) -> None:
        self.num_bytes = 0.0

    def note_moved(self, num_bytes: int, seconds: float, ahead_s: float) -> None:
        """Count bytes that took `seconds`. At a steady rate the window is that of `ahead_s`."""
        share = max(seconds / ahead_s, 1e-9)
        self.num_bytes += (num_bytes / share - self.num_bytes) * -math.expm1(-share)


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
            is_thin = max(path.rate, link_rate) < _SLOW_RATE
            self._thin_until = self._holds_until if is_thin else -math.inf
