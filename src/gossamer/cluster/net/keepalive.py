"""The keepalive of a link, which grows with its delay, and the closing of silent connections.

A router's queue of several seconds looks like an interruption to a fixed timeout. So no timeout on
a link is shorter than four times the longest recent delay that was measured there. On a quiet link
that is less than the run's `network.keepalive`, and changes nothing.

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
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import ClassVar
from weakref import WeakKeyDictionary

from gossamer.cluster.net.socket_info import MarkedSocket, can_read_sockets, marked_sockets

GROWN_MAX_S = 60.0
_DELAYS = 4  # a timeout covers a round trip, and a packet that is lost twice
_DELAY_LEAST_S = 0.5  # a shorter one may be that of a busy machine
_FULL_QUEUE_S = 1.0  # no quiet link has so long a round trip
_FULL_QUEUE_FACTOR = 3
_HALF_LIFE_S = 30.0  # of a measured delay; a queue empties now and then, and fills again
_log = logging.getLogger(__name__)

CONNECT_KEEPALIVES = 3  # that connecting may take: four round trips, perhaps in a full queue
STALL_KEEPALIVES = 4  # for which a transfer may stall while its peer answers pings
_ANSWER_KEEPALIVES = 1.5  # for a ping: a full queue, and a retransmission
_LOOKS = 4  # in each keepalive
_PAUSE_LEAST_S = 0.01
_TICKS_S = 0.05  # by which two readings of one time may differ
_MARKS = 100_000
_serials = itertools.cycle(range(1, _MARKS))


class Keepalive:
    """The keepalive of the connections to one peer.

    Args:
        least_s: the run's `network.keepalive`.

    Attributes:
        delay_s: the longest recent delay.
        lost_after_s: the silence for which a connection was closed; None once the peer is heard.
        doubles_next_attempt: the last attempt to connect has had no answer in the usual time.
        longest_delay_s: the longest `delay_s` among all open connections of this process.
    """

    longest_delay_s: ClassVar[float] = 0.0

    def __init__(self, least_s: float) -> None:
        self.least_s = least_s
        self.delay_s = 0.0
        self.lost_after_s: float | None = None
        self.doubles_next_attempt = False
        self._heard_at_s = 0.0

    @property
    def seconds(self) -> float:
        """Return the present keepalive."""
        return self.grown(self.least_s)

    @property
    def has_full_queue(self) -> bool:
        """Return whether the link's recent delay is that of a full queue."""
        return self.delay_s > _FULL_QUEUE_FACTOR * _FULL_QUEUE_S

    def grown(self, timeout_s: float) -> float:
        """Return a timeout, lengthened as this link's delay demands."""
        return grown_by(self.delay_s, timeout_s)

    def note_delay(self, delay_s: float, now_s: float) -> None:
        """Note the delay of a sign of life. Only then do older delays fade."""
        faded_s = self.delay_s * 0.5 ** (max(0.0, now_s - self._heard_at_s) / _HALF_LIFE_S)
        self.delay_s = max(delay_s, faded_s)
        self._heard_at_s = now_s

    def note_answer(self) -> None:
        """Note that the peer has sent bytes."""
        self.lost_after_s = None
        self.doubles_next_attempt = False


def _delay_of(round_trip_s: float) -> float:
    """Return the delay to expect on a connection with this round trip.

    A full queue drops a packet several times in a row, and TCP doubles its wait after each loss.
    """
    return round_trip_s * (_FULL_QUEUE_FACTOR if round_trip_s > _FULL_QUEUE_S else 1)


def grown_by(delay_s: float, timeout_s: float) -> float:
    """Return a timeout, lengthened for a link with this delay."""
    if delay_s < _DELAY_LEAST_S:
        return timeout_s
    return max(timeout_s, min(_DELAYS * delay_s, GROWN_MAX_S))


def grown(timeout_s: float) -> float:
    """Return a timeout, lengthened for this process's busiest link. Any thread may call this.

    It is for a connection that has no measurements of its own yet.
    """
    return grown_by(Keepalive.longest_delay_s, timeout_s)


@asynccontextmanager
async def growing_timeout(timeout_s: Callable[[], float]) -> AsyncIterator[None]:
    """Act as `asyncio.timeout`, but call `timeout_s` again when the time is up.

    A queue may fill during the wait.
    """
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        due_s = began_s + timeout_s()
        if due_s > loop.time():
            timer = loop.call_at(due_s, check)
        else:
            timeout.reschedule(due_s)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_at(began_s + timeout_s(), check)
        try:
            yield
        finally:
            timer.cancel()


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
            delay_s = _delay_of(reading.round_trip_s)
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
