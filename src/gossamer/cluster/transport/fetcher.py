"""The receiving end of the data path: threads that read pieces into the payloads' own memory.

The pieces from one data port wait in one queue, in the order of their messages, so that the first
message is complete early. They are dealt to a pool of as many connections as the path needs
(`growth`), to each in proportion to its rate. If one breaks, what it had not yet received goes back
to the queue's front. Connections stay open between rounds.
"""

from __future__ import annotations

import contextlib
import logging
import math
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import torch
from xxhash import xxh3_64_intdigest

from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.sockets import Connection, Dial, dial_tcp
from gossamer.cluster.transport.growth import AskWindow, ConnectionSearch, PathState
from gossamer.cluster.transport.pacing import Meter, RateLimiter
from gossamer.cluster.transport.pieces import (
    BLOCK_BYTES_LEAST,
    BLOCK_BYTES_MAX,
    BLOCK_END,
    BLOCK_START,
    IDLE_S,
    REQUEST,
    DataPort,
    block_bytes,
)
from gossamer.cluster.transport.wire import ID_BYTES, Reason, Refused, are_finite

_log = logging.getLogger(__name__)

_PORTS_MAX = 4096  # at a time, as each takes a thread
_FURTHER_MAX = 128  # connections beyond the first to each port, which the ports share evenly
_PIECE_BYTES = 4 << 20  # for a connection that is alone
_PIECE_BYTES_LEAST = 32 << 10
_PIECES_OF_WINDOW = 8
_STEPS_OF_WINDOW, _STEP_BYTES_MAX = 32, 128 << 10  # progress is counted in steps, to save CPU time
_AHEAD_BYTES, _AHEAD_PIECES = 64 << 20, 256  # that one connection has asked for and not received
_AHEAD_BYTES_LEAST = 2 << 20  # of a pool: its requests may wait in a deep queue
_SHARED_S, _SHARED_BYTES_LEAST = 0.025, 96 << 10  # asked ahead on all short paths, and on each
_REPLACE_S = 1.0  # before a pool that still has connections replaces one; it doubles
_REPLACE_MAX_S = 30.0
_IN_USE_S = 1.0  # after its last byte
_DIAL_S = 3.0  # the time that a firewall which drops packets costs; one lost packet is survived
_SILENT_KEEPALIVES = 1.5  # a connection is replaced twice before its messages' watchdogs give up
_FAILURES_MAX = 5  # connections in a row that brought nothing
_BACKOFF_S = 0.05
_END_S = 2.0


class ByteRange(NamedTuple):
    """Consecutive bytes of a payload: where they are at a data port, and where they are to go."""

    port: DataPort
    source: int
    target: int
    num_bytes: int


class Fetch:
    """The state of one payload, or of one rank's part of it, that is being fetched.

    Args:
        token: identifies the payload at its sender.
        memory: to fill.
        dtype: of the values; None: they may be NaN or infinite.
        on_end: called once, in any thread, when it is complete or has failed.

    Attributes:
        moved_bytes: read so far, including those of a block that is not yet complete.
        error: why it has failed; the reason `UNREACHABLE` if no connection could bring it.
    """

    def __init__(
        self,
        token: bytes,
        memory: memoryview,
        dtype: torch.dtype | None,
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        self.token = token
        self.memory = memory
        self.dtype = dtype
        self._on_end = on_end
        self._lock = threading.Lock()
        self._missing_bytes = len(memory)
        self.moved_bytes = 0
        self.is_over = not memory
        self.error: Refused | None = None

    def cancel(self) -> None:
        """Ask for no more pieces. Those under way may still be written to its memory."""
        self.fail(Refused(Reason.WITHDRAWN, "the payload is no longer wanted"))

    def fail(self, error: Refused) -> None:
        """End it with `error`, unless it is over."""
        with self._lock:
            if not self.is_over:
                self.error = error
                self.is_over = True
                self._on_end()

    def count_moved(self, num_bytes: int) -> None:
        """Count bytes that were read, or with a negative number those of a block that was lost."""
        with self._lock:
            self.moved_bytes += num_bytes

    def check(self, block: memoryview, checksum: int) -> None:
        """Count a block that has arrived, or fail because of it."""
        if xxh3_64_intdigest(block) != checksum:
            self.fail(Refused(Reason.CHECKSUM, "the payload's checksum differs"))
        elif self.dtype is not None and len(block) % self.dtype.itemsize:
            self.fail(Refused(Reason.MALFORMED, f"a block of {len(block)} bytes splits a value"))
        elif self.dtype is not None and not are_finite(block, self.dtype):
            self.fail(Refused(Reason.NOT_FINITE, "the payload holds NaN or infinity"))
        with self._lock:
            self._missing_bytes -= len(block)
            if self._missing_bytes == 0 and not self.is_over:
                self.is_over = True
                self._on_end()


@dataclass(eq=False, slots=True)
class _Piece:
    fetch: Fetch
    source: int  # the offset, at the port, of what is still missing
    rest: memoryview  # where that goes

    def cut(self, num_bytes: int) -> _Piece:
        """Remove the first `num_bytes`, and return them as a piece."""
        first = _Piece(self.fetch, self.source, self.rest[:num_bytes])
        self.source += len(first.rest)
        self.rest = self.rest[num_bytes:]
        return first


@dataclass(eq=False)
class _Lane:
    """One connection of a pool, and the pieces that were dealt to it."""

    connection: Connection | None = None
    is_ready: bool = False  # takes pieces
    pieces: deque[_Piece] = field(default_factory=deque)
    requests: list[bytes] = field(default_factory=list)  # that its thread has yet to write
    missing_bytes: int = 0  # of its pieces
    moved_bytes: int = 0  # so far, including those of a block that is not yet complete
    window: AskWindow = field(default_factory=AskWindow)
    block_at: float = 0.0  # when it began to wait for the present block
    was_idle: bool = True  # before that block, whose first byte then takes one round trip


class Fetcher:
    """Fetches pieces from the data ports of peers. All methods are thread-safe.

    Args:
        credentials: None: plain text.
        limiter: of the link's receiving direction.
        dial: opens each connection.

    Raises `OSError` if the certificate cannot be handed to TLS.
    """

    def __init__(
        self,
        credentials: Credentials | None,
        keepalive_s: float,
        limiter: RateLimiter,
        dial: Dial = dial_tcp,
    ) -> None:
        tls = None if credentials is None else credentials.for_socket(accepts=False)
        self._settings = _Settings(tls, keepalive_s, limiter, dial)
        self._pools: dict[tuple[DataPort, str], _Pool] = {}
        self._growths: dict[
            tuple[DataPort, str], ConnectionSearch
        ] = {}  # the last one used comes last
        self._latest: dict[str, ConnectionSearch] = {}  # by peer
        self._lock = threading.Lock()

    def start(
        self,
        fetch: Fetch,
        ranges: Sequence[ByteRange],
        peer: str,
        dial_to: Callable[[DataPort], Dial] | None = None,
    ) -> None:
        """Begin to fill the memory of `fetch`, which `ranges` cover.

        Args:
            peer: the name that the certificate at the ports must have.
            dial_to: returns what opens the connections to a port, in place of `dial`.
        """
        pieces: dict[DataPort, list[_Piece]] = {}
        for part in ranges:
            memory = fetch.memory[part.target : part.target + part.num_bytes]
            pieces.setdefault(part.port, []).append(_Piece(fetch, part.source, memory))
        with self._lock:
            self._pools = {key: pool for key, pool in self._pools.items() if pool.is_open}
            if len({*self._pools, *((port, peer) for port in pieces)}) > _PORTS_MAX:
                fetch.fail(Refused(Reason.UNREACHABLE, f"more than {_PORTS_MAX} data ports"))
                return
            for port in pieces:
                growth = self._growths[port, peer] = self._growths.pop(
                    (port, peer), ConnectionSearch()
                )
                self._latest[peer] = growth
                if (port, peer) not in self._pools:
                    dial = self._settings.dial if dial_to is None else dial_to(port)
                    settings = replace(self._settings, dial=dial)
                    self._pools[port, peer] = _Pool(port, peer, settings, growth)
            while len(self._growths) > _PORTS_MAX:
                del self._growths[next(iter(self._growths))]
            for pool in self._pools.values():
                pool.limit(1 + _FURTHER_MAX // len(self._pools))
            for port, wanted in pieces.items():
                self._pools[port, peer].add(wanted)

    def path(self, peer: str) -> PathState | None:
        """Return what is known of the port of `peer` that was used last; None if there is none."""
        growth = self._latest.get(peer)
        return None if growth is None else growth.state()

    def rate(self) -> float:
        """Return the bytes per second of all paths that are in use."""
        with self._lock:
            return sum(pool.rate() for pool in self._pools.values())

    def close(self) -> None:
        """End all connections and threads."""
        with self._lock:
            pools = list(self._pools.values())
        for thread in [thread for pool in pools for thread in pool.close()]:
            thread.join(_END_S)


class _Total:
    """The bytes that all pools have read, and the pools that have work."""

    def __init__(self) -> None:
        self.num_bytes = 0
        self.busy: set[_Pool] = set()
        self.meter = Meter()
        self._lock = threading.Lock()

    def add(self, num_bytes: int) -> None:
        with self._lock:
            self.num_bytes += num_bytes
            self.meter.add(num_bytes, time.monotonic())


@dataclass(frozen=True)
class _Settings:
    tls: ssl.SSLContext | None
    keepalive_s: float
    limiter: RateLimiter
    dial: Dial
    reached: set[DataPort] = field(default_factory=set)  # these are not given up at once
    total: _Total = field(default_factory=_Total)


class _Pool:
    """The connections to one data port, each with its thread, and the pieces that wait for them."""

    def __init__(
        self, port: DataPort, peer: str, settings: _Settings, growth: ConnectionSearch
    ) -> None:
        self._port = port
        self._peer = peer
        self._settings = settings
        self._growth = growth
        self._changed = threading.Condition()
        self._queue: deque[_Piece] = deque()
        self._lanes: dict[_Lane, threading.Thread] = {}
        self._most = 1
        self._closed = threading.Event()
        self._failures = 0  # of its last connection, since the last block
        self._grows_at = 0.0  # no connection is added before, as one has failed
        self._replace_s = _REPLACE_S
        self._moved_at = -math.inf
        self._is_full = False  # all connections have had work since `_measured_at`
        self._measured_at = 0.0
        self._measured_bytes = 0
        self._measured_all_bytes = 0

    @property
    def is_open(self) -> bool:
        return bool(self._lanes)

    def rate(self) -> float:
        """Return the rate of its last sample; 0 if it is not in use."""
        is_used = time.monotonic() - self._moved_at < _IN_USE_S
        return (self._growth.state().rate or 0.0) if is_used else 0.0

    def limit(self, most: int) -> None:
        """Use at most so many connections."""
        if most != self._most:
            with self._changed:
                self._most = most
                self._changed.notify_all()

    def add(self, pieces: Sequence[_Piece]) -> None:
        with self._changed:
            if not self._queue and not any(lane.pieces for lane in self._lanes):
                self._growth.note_pause(time.monotonic() - self._moved_at)
                self._moved_at = time.monotonic()
            self._queue.extend(piece for piece in pieces if piece.rest)
            self._grow()
            self._deal()

    def close(self) -> list[threading.Thread]:
        """Interrupt all connections, and return their threads."""
        with self._changed:
            self._closed.set()
            self._queue.clear()
            self._changed.notify_all()
            for lane in self._lanes:
                if lane.connection is not None:
                    lane.connection.interrupt()
            return list(self._lanes.values())

    # ------------------------------------------------------------------------------- under the lock

    @property
    def _wanted(self) -> int:
        return min(self._growth.count, self._most)

    def _takers(self) -> list[_Lane]:
        """Return the connections that get pieces; any others end when they have none left."""
        return [lane for lane in self._lanes if lane.is_ready][: self._wanted]

    def _grow(self) -> None:
        """Start the connections that are missing."""
        wanted = self._wanted if time.monotonic() >= self._grows_at else 1
        while len(self._lanes) < wanted and not self._closed.is_set():
            lane = _Lane()
            thread = threading.Thread(target=self._work, args=(lane,), name="fetch", daemon=True)
            self._lanes[lane] = thread
            thread.start()

    def _ahead_bytes(self, lane: _Lane) -> float:
        """Return how much a connection may have asked for.

        Short paths that share the link ask for equally little. Its queue then loses nothing, and
        they advance evenly; TCP would let one fall behind, for which a whole average waits.
        """
        total = self._settings.total
        if self._growth.is_short and (sharers := len(total.busy)) > 1:
            share = _SHARED_S * total.meter.recent_bytes(time.monotonic()) / sharers
            return min(max(share, _SHARED_BYTES_LEAST), _AHEAD_BYTES)
        least = max(_AHEAD_BYTES_LEAST / self._wanted, 2 * _PIECE_BYTES_LEAST)
        return min(max(lane.window.num_bytes, least), _AHEAD_BYTES)

    def _deal(self) -> None:
        """Give the first pieces of the queue to the connections that will have them soonest."""
        takers = self._takers()
        if self._queue or any(lane.pieces for lane in self._lanes):
            self._settings.total.busy.add(self)
        else:
            self._settings.total.busy.discard(self)
        ahead = {lane: self._ahead_bytes(lane) for lane in takers} if self._queue else {}
        largest = block_bytes(self._settings.limiter.rate)
        while self._queue and ahead:
            lane = min(ahead, key=lambda each: each.missing_bytes / ahead[each])
            if self._queue[0].fetch.is_over:
                self._queue.popleft()
            elif lane.missing_bytes >= ahead[lane]:
                break
            elif len(lane.pieces) >= _AHEAD_PIECES:
                del ahead[lane]
            else:
                if not lane.pieces:
                    self._changed.notify_all()
                piece = self._queue[0].cut(_piece_bytes(ahead[lane], is_alone=self._wanted == 1))
                lane.pieces.append(piece)
                lane.requests.append(_request(piece, largest))
                lane.missing_bytes += len(piece.rest)
                if not self._queue[0].rest:
                    self._queue.popleft()
        self._measure(takers)

    def _measure(self, takers: Sequence[_Lane]) -> None:
        """Report the bytes since the last call, if the connections were the limit meanwhile."""
        now = time.monotonic()
        moved_bytes = sum(lane.moved_bytes for lane in self._lanes)
        all_bytes = self._settings.total.num_bytes
        count = self._growth.count
        if self._is_full:
            own_bytes = moved_bytes - self._measured_bytes
            other_bytes = all_bytes - self._measured_all_bytes - own_bytes
            self._growth.note_moved(own_bytes, now - self._measured_at, other_bytes)
        if count != self._growth.count:
            _log.debug(
                "pool for %s had %d connections: %s", self._peer, count, self._growth.state()
            )
        is_steady = count == self._growth.count and 0 < len(takers) == len(self._lanes)
        self._is_full = is_steady and all(lane.pieces for lane in takers)
        self._measured_at = now
        self._measured_bytes = moved_bytes
        self._measured_all_bytes = all_bytes

    def _remove(self, lane: _Lane) -> None:
        del self._lanes[lane]
        if not self._lanes:
            self._settings.total.busy.discard(self)
        self._is_full = False

    # ------------------------------------------------------------------------ a connection's thread

    def _work(self, lane: _Lane) -> None:
        """Keep one connection for as long as it is needed."""
        while True:
            try:
                self._use_connection(lane)
            except OSError as error:
                _log.debug("a connection to %s has ended: %r", self._port.address, error)
                if not self._take_back(lane, error):
                    return
                self._closed.wait(_BACKOFF_S * self._failures)
            if self._retires(lane):
                return

    def _retires(self, lane: _Lane) -> bool:
        with self._changed:
            self._queue = deque(piece for piece in self._queue if not piece.fetch.is_over)
            if self._queue and len(self._lanes) <= self._wanted and not self._closed.is_set():
                return False
            self._remove(lane)
            return True

    def _use_connection(self, lane: _Lane) -> None:
        """Connect, and fetch pieces until none has been wanted for a while. Raises `OSError`."""
        settings = self._settings
        dialled = settings.dial(self._port.address, min(_DIAL_S, settings.keepalive_s))
        connection = Connection(dialled, settings.tls, self._peer)
        try:
            with self._changed:
                lane.connection = connection
                if self._closed.is_set():
                    return
            connection.handshake(settings.keepalive_s)
            if connection.read(ID_BYTES) != self._port.port_id:  # nothing is sent to a stranger
                raise ConnectionError("another program answers there")
            connection.keep_alive(settings.keepalive_s)
            settings.reached.add(self._port)
            connection.set_timeout(_SILENT_KEEPALIVES * settings.keepalive_s)
            with self._changed:
                lane.is_ready = lane.was_idle = True
                self._deal()
            while self._has_work(lane):
                self._read_block(connection, lane)
        finally:
            connection.close()

    def _has_work(self, lane: _Lane) -> bool:
        """Wait for pieces, and return whether there are any; if not, it is dealt none any more."""
        with self._changed:
            until = time.monotonic() + IDLE_S
            while not lane.pieces:
                lane.was_idle = True
                left_s = until - time.monotonic()
                if left_s <= 0 or self._closed.is_set() or lane not in self._takers():
                    lane.is_ready = False
                    return False
                self._changed.wait(left_s)
            return True

    def _ask(self, connection: Connection, lane: _Lane) -> None:
        """Write the requests for the pieces that were dealt meanwhile."""
        if lane.requests:
            with self._changed:
                requests = b"".join(lane.requests)
                lane.requests.clear()
            connection.write(requests)

    def _read_block_start(self, connection: Connection, lane: _Lane) -> int:
        """Ask for pieces, and return the length of the next block.

        On a long path the wait is interrupted to ask for new pieces, which would otherwise be late
        by up to a round trip. Only this thread can write: TLS has one state for both directions.
        """
        if lane.was_idle:
            lane.block_at = time.monotonic()
        self._ask(connection, lane)
        start = memoryview(bytearray(BLOCK_START.size))
        filled = 0
        silent_s = _SILENT_KEEPALIVES * self._settings.keepalive_s
        period_s = self._growth.round_trip_s / 4
        until = time.monotonic() + silent_s - period_s
        while not (filled or self._growth.is_short or self._queue) and time.monotonic() < until:
            connection.set_timeout(period_s)
            with contextlib.suppress(TimeoutError):
                filled = connection.read_some(start)
            connection.set_timeout(silent_s)
            self._ask(connection, lane)
            if not filled and time.monotonic() >= until:
                raise TimeoutError("timed out")
        (count,) = BLOCK_START.unpack(bytes(start[:filled]) + connection.read(len(start) - filled))
        if lane.was_idle:
            seconds = min(
                time.monotonic() - lane.block_at, connection.shortest_round_trip_s() or math.inf
            )
            with self._changed:
                lane.was_idle = False
                self._growth.note_round_trip(seconds)
        return int(count)

    def _read_block(self, connection: Connection, lane: _Lane) -> None:
        """Read the next block of a connection's first piece."""
        piece = lane.pieces[0]
        fetch = piece.fetch
        count = self._read_block_start(connection, lane)
        if count > len(piece.rest):
            raise ConnectionError(f"a block of {count} bytes where {len(piece.rest)} are missing")
        block = piece.rest[:count]
        filled = 0
        step = min(int(lane.window.num_bytes / _STEPS_OF_WINDOW), _STEP_BYTES_MAX)
        try:
            while filled < count:
                more = connection.read_some(block[filled:])
                while more < step and filled + more < count:
                    more += connection.read_some(block[filled + more :])
                filled += more
                fetch.count_moved(more)
                lane.moved_bytes += more
                self._settings.total.add(more)
                self._moved_at = time.monotonic()
                self._ask(connection, lane)
            ending = connection.read(BLOCK_END.size) if count else bytes(BLOCK_END.size)
        except OSError:
            fetch.count_moved(-filled)
            raise
        has_lasted, checksum = BLOCK_END.unpack(ending)
        if not has_lasted:
            fetch.fail(Refused(Reason.WITHDRAWN, "its sender cancelled the transfer"))
            self._advance(lane, len(piece.rest), has_moved=False)
            return
        now = time.monotonic()
        if (wait_s := self._settings.limiter.receive(count, now) - now) > 0:
            self._closed.wait(wait_s)
        self._advance(lane, count, has_moved=True)
        fetch.check(block, checksum)

    def _advance(self, lane: _Lane, num_bytes: int, *, has_moved: bool) -> None:
        """Remove bytes that have arrived, or never will, from a connection's first piece."""
        with self._changed:
            now = time.monotonic()
            if has_moved:
                self._failures = 0
                lane.window.note_moved(num_bytes, now - lane.block_at, self._growth.ahead_s)
            lane.block_at = now
            lane.missing_bytes -= num_bytes
            lane.pieces[0].cut(num_bytes)
            if not lane.pieces[0].rest:
                lane.pieces.popleft()
            lane.was_idle = not lane.pieces
            self._deal()
            if self._queue or lane.pieces:
                self._grow()

    def _take_back(self, lane: _Lane, error: OSError) -> bool:
        """Queue the pieces of a broken connection again, and return whether its thread goes on.

        Only a pool's last connection is tried again at once, and fails all if that is in vain.
        """
        with self._changed:
            self._queue.extendleft(reversed(lane.pieces))
            lane.pieces.clear()
            lane.requests.clear()
            lane.missing_bytes = 0
            lane.is_ready = self._is_full = False
            now = time.monotonic()
            if len(self._lanes) > 1:
                if now >= self._grows_at:  # those that fail together count once
                    is_repeated = now < self._grows_at + _REPLACE_MAX_S
                    self._replace_s = (
                        min(2 * self._replace_s, _REPLACE_MAX_S) if is_repeated else _REPLACE_S
                    )
                    self._grows_at = now + self._replace_s
                self._remove(lane)
                self._deal()
                return False
            self._failures += 1
            is_silent = now - self._moved_at >= 2 * _SILENT_KEEPALIVES * self._settings.keepalive_s
            was_reached = self._port in self._settings.reached
            if not was_reached or self._failures >= _FAILURES_MAX or is_silent:
                self._failures = 0
                why = f"{self._port.address}: {error.strerror or error}"
                while self._queue:
                    self._queue.popleft().fetch.fail(Refused(Reason.UNREACHABLE, why))
            return True


def _piece_bytes(ahead_bytes: float, *, is_alone: bool) -> int:
    """Return the size of pieces for a connection that may ask for `ahead_bytes`."""
    most = _PIECE_BYTES if is_alone else BLOCK_BYTES_MAX
    wanted = min(max(ahead_bytes / _PIECES_OF_WINDOW, _PIECE_BYTES_LEAST), most)
    return int(wanted) // BLOCK_BYTES_LEAST * BLOCK_BYTES_LEAST


def _request(piece: _Piece, largest: int) -> bytes:
    return REQUEST.pack(piece.fetch.token, piece.source, piece.source + len(piece.rest), largest)
