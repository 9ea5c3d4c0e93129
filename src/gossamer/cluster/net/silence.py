"""Closes gRPC connections that have been silent for too long, by a keepalive that can grow.

gRPC pings a connection after half a keepalive of silence, so a live one is never silent for long.
Its own timeouts are fixed when a channel or server is made. They are therefore set beyond the
longest keepalive, and each event loop looks at its sockets instead:

- The kernel's round-trip time is the link's delay. So is a silence that ends, less the wait before
  the ping, which also covers forwarders and tunnels.
- A connection is lost if a ping has no answer for one and a half keepalives. Behind payload a ping
  gets four, in which the acknowledgements of that payload count as answers.
- An attempt to connect may be unanswered for three keepalives. Every second one gets twice as
  long, as no delay is known before the first answer.

Where the sockets cannot be read (`can_read_sockets`), gRPC applies the run's fixed keepalive.
"""

import asyncio
import itertools
import logging
import math
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from gossamer.cluster.net.keepalive import GROWN_MAX_S, Keepalive, delay_of
from gossamer.cluster.net.marked_sockets import MarkedSocket, can_read_sockets, marked_sockets

_log = logging.getLogger(__name__)

CONNECT_KEEPALIVES = 3  # that connecting may take: four round trips, perhaps in a full queue
STALL_KEEPALIVES = 4  # for which a transfer may stall while its peer answers pings
_ANSWER_KEEPALIVES = 1.5  # for a ping: a full queue, and a retransmission
_LOOKS = 4  # in each keepalive
_PAUSE_LEAST_S = 0.01
_TICKS_S = 0.05  # by which two readings of one time may differ
_MARKS = 100_000
_serials = itertools.cycle(range(1, _MARKS))


@dataclass(frozen=True, eq=False)
class SilenceRule:
    """The silence that the connections of one channel or server may keep.

    Args:
        keepalive: a channel's. A server's is only the pattern for one of each connection.
        handshake_s: the least time for which a new connection may send nothing.
    """

    keepalive: Keepalive
    carries_payload: bool
    is_server: bool = False
    handshake_s: float = 0.0

    @property
    def ping_after_s(self) -> float:
        """Return the silence after which gRPC sends a ping."""
        return self.keepalive.least_s / 2

    def answer_s(self, keepalive_s: float) -> float:
        """Return how long the answer to a ping may take."""
        return keepalive_s * (STALL_KEEPALIVES if self.carries_payload else _ANSWER_KEEPALIVES)

    def connect_s(self, keepalive_s: float) -> float:
        """Return how long a new connection may take."""
        return max(self.handshake_s, CONNECT_KEEPALIVES * keepalive_s)

    @property
    def grpc_connect_s(self) -> float:
        """Return gRPC's own timeout for all of a connection's handshakes."""
        return self.connect_s(self._grpc_keepalive_s)

    @property
    def _grpc_keepalive_s(self) -> float:
        least_s = self.keepalive.least_s
        return max(least_s, GROWN_MAX_S) if can_read_sockets() else least_s

    def new_mark(self) -> int:
        """Return gRPC's own timeout for an answer in ms, made unique if the sockets are watched."""
        answer_ms = max(1, round(1000 * self.answer_s(self._grpc_keepalive_s)))
        if not can_read_sockets():
            return answer_ms
        return (answer_ms // _MARKS + 1) * _MARKS + next(_serials)


@dataclass(eq=False)
class _Connection:
    """A socket's history.

    Args:
        is_doubled: it gets twice the usual time to connect.
        found_at_s, heard_at_s: when it was first seen, and when its other end was last heard.
        silent_s: its silence at the last look.
    """

    rule: SilenceRule
    keepalive: Keepalive
    is_doubled: bool
    found_at_s: float
    heard_at_s: float = -math.inf
    silent_s: float = 0.0

    @classmethod
    def found(cls, rule: SilenceRule, now_s: float) -> _Connection:
        """Return the history of a new socket."""
        keepalive = Keepalive(rule.keepalive.least_s) if rule.is_server else rule.keepalive
        return cls(rule, keepalive, keepalive.doubles_next_attempt, now_s)

    def note(self, reading: MarkedSocket, now_s: float, *, has_slept: bool) -> None:
        """Take a reading, and measure the delay if the other end was heard since the last one."""
        if not reading.is_connected:
            self.silent_s = now_s - self.found_at_s
            return
        silent_s = reading.no_data_s
        if self.rule.carries_payload:
            silent_s = min(silent_s, reading.no_ack_s)
        if now_s - silent_s > self.heard_at_s + _TICKS_S:
            self.heard_at_s = now_s - silent_s
            delay_s = delay_of(reading.round_trip_s)
            if reading.has_data and not (self.rule.carries_payload or has_slept):
                delay_s = max(delay_s, self.silent_s - self.rule.ping_after_s)
            self.keepalive.note_delay(delay_s, now_s)
            if reading.has_data:
                self.keepalive.note_answer()
        self.silent_s = silent_s

    def allowed_s(self, reading: MarkedSocket) -> float:
        """Return the silence after which the connection is lost."""
        keepalive = self.keepalive
        if reading.has_data:
            return self.rule.ping_after_s + self.rule.answer_s(keepalive.seconds)
        connect_s = self.rule.connect_s(keepalive.seconds)
        return 2 * connect_s if self.is_doubled else connect_s

    def close(self, reading: MarkedSocket) -> None:
        """Break the connection for its silence."""
        _log.debug("closing a connection after %.1f s of silence", self.silent_s)
        self.keepalive.lost_after_s = self.silent_s
        if not reading.has_data:
            self.keepalive.doubles_next_attempt = not self.is_doubled
        reading.shut_down()


class _Watch:
    """The watch over the sockets of one event loop's channels and servers."""

    def __init__(self) -> None:
        self._owners: WeakKeyDictionary[object, tuple[int, SilenceRule]] = WeakKeyDictionary()
        self._connections: dict[int, _Connection] = {}  # by cookie
        self._is_looking = False
        self._lenient_until_s = 0.0

    def add(self, owner: object, mark: int, rule: SilenceRule) -> None:
        """Watch the sockets with a mark, for as long as their channel or server exists."""
        self._owners[owner] = mark, rule
        if not self._is_looking:
            self._is_looking = True
            self._look_in(0.0)

    def remove(self, owner: object) -> None:
        """Forget a closed channel."""
        self._owners.pop(owner, None)

    def _look_in(self, pause_s: float) -> None:
        loop = asyncio.get_running_loop()
        due_s = loop.time() + pause_s
        loop.call_at(due_s, self._look, due_s)

    def _look(self, due_s: float) -> None:
        rules = dict(self._owners.values())
        if not rules:
            self._is_looking = False
            Keepalive.longest_delay_s = 0.0
            return
        now_s = asyncio.get_running_loop().time()
        least_s = min(rule.keepalive.least_s for rule in rules.values())
        # A process that was frozen has sent no pings, so its connections' silence says nothing.
        if now_s - due_s > least_s / 2:
            self._lenient_until_s = now_s + least_s
        has_slept = now_s < self._lenient_until_s
        pause_s = least_s / _LOOKS
        connections = {}
        for reading in marked_sockets(rules):
            connection = self._connections.get(reading.cookie)
            connection = connection or _Connection.found(rules[reading.mark], now_s)
            connection.note(reading, now_s, has_slept=has_slept)
            left_s = connection.allowed_s(reading) - connection.silent_s
            if left_s <= 0 and not has_slept:
                connection.close(reading)
                continue
            connections[reading.cookie] = connection
            if left_s > 0:
                pause_s = min(pause_s, left_s)
        self._connections = connections
        delays_s = (connection.keepalive.delay_s for connection in connections.values())
        Keepalive.longest_delay_s = max(delays_s, default=0.0)
        self._look_in(max(pause_s, _PAUSE_LEAST_S))


_watches: WeakKeyDictionary[asyncio.AbstractEventLoop, _Watch] = WeakKeyDictionary()


def watch_silence(owner: object, mark: int, rule: SilenceRule) -> None:
    """Apply a rule to the sockets of a channel or server, in the running event loop.

    Args:
        mark: its option `grpc.keepalive_timeout_ms`, from `SilenceRule.new_mark`.
    """
    if can_read_sockets():
        _watches.setdefault(asyncio.get_running_loop(), _Watch()).add(owner, mark, rule)


def stop_watching(owner: object) -> None:
    """Forget a closed channel; an idle process may not collect it for hours, and look in vain."""
    if watch := _watches.get(asyncio.get_running_loop()):
        watch.remove(owner)
