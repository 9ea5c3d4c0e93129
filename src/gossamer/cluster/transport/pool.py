"""The connections to one data port, and the thread that writes blocks to them.

Pieces wait in one queue, in the order of their messages, so that the first message is complete
early. Their blocks are dealt to as many connections as the path needs (`growth`), to each in
proportion to its rate. If one breaks, its blocks without a receipt go back to the queue's front.
Connections stay open between rounds.
"""

import contextlib
import logging
import math
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.net.sockets import Connection
from gossamer.cluster.transport.blocks import block_bytes, is_unlimited
from gossamer.cluster.transport.growth import ConnectionSearch
from gossamer.cluster.transport.lane import Lane, Piece
from gossamer.cluster.transport.pacing import RateLimiter

_log = logging.getLogger(__name__)

_BLOCKS_OF_WINDOW = 4
_BLOCK_BYTES_LEAST = 32 << 10
_WINDOW_BYTES_MAX = 64 << 20  # of one connection
_WINDOW_BYTES_LEAST = 2 << 20  # of a pool: its receipts may wait in a deep queue
_SHARED = 0.5  # of the windows of short paths that share a link
_SHARED_BYTES_LEAST = 192 << 10
_REPLACE_S = 1.0  # before a pool that has other connections replaces one
_REPLACE_MAX_S = 30.0
_SILENT_KEEPALIVES = 1.5  # a connection is replaced twice before its messages' watchdogs give up
_FAILURES_MAX = 5  # connections in a row that delivered nothing
_BACKOFF_S = 0.05
_GATHER_ROUND_TRIPS = 1 / 16  # to serve several connections in one waking
_GATHER_S_MAX = 0.01
_LOOKS = 8  # of a busy pool at its timeouts, in each keepalive
_LOOK_S_MAX = 0.5


@dataclass(eq=False)
class Uplink:
    """The sending direction of a process's link, which its pools share."""

    limiter: RateLimiter
    keepalive_s: float
    pools: tuple[Pool, ...] = ()


class Pool:
    """The connections to one data port. Its public methods are thread-safe.

    Args:
        address: the address of the port, for messages.
        connect: returns a new connection, and its round trip. Raises `OSError`.

    Attributes:
        moved_bytes: the bytes that the port has confirmed so far.
        used_at: when it last got work or a receipt.
        busy_window_bytes: the total window of all its connections; None while it has no work.
        searches: while false, it uses one connection and measures nothing.

    Raises `OSError` if the process has no more sockets.
    """

    def __init__(
        self,
        address: str,
        connect: Callable[[], tuple[Connection, float]],
        growth: ConnectionSearch,
        uplink: Uplink,
    ) -> None:
        self._address = address
        self._connect = connect
        self.growth = growth
        self._uplink = uplink
        self.lanes: list[Lane] = []
        self.moved_bytes = 0
        self.used_at = -math.inf
        self.busy_window_bytes: float | None = None
        self.searches = True
        self._queue: deque[Piece] = deque()
        self._most = 1
        self._dialling = 0
        self._was_reached = False  # then it is not abandoned at once
        self._failures = 0  # of its last connection, since the last block
        self._dials_at = 0.0  # its first connection is not opened before, after a failure
        self._grows_at = 0.0  # nor the others
        self._replace_s = _REPLACE_S
        self._full_since: tuple[float, int, int] | None = None  # time, own bytes, all pools' bytes
        self._lock = threading.Lock()
        self._is_closed = False
        self._orders: deque[Callable[[], None]] = deque()  # from other threads
        self._bell, self._bell_rope = socket.socketpair()
        self._bell_rope.setblocking(False)
        self.thread = threading.Thread(target=self._run, name="push", daemon=True)
        self.thread.start()

    def add(self, pieces: Sequence[Piece]) -> None:
        """Send pieces, after those that wait already."""
        if not self._order(partial(self._add, pieces)):
            self._fail(pieces, "its process has been replaced")

    def limit(self, most: int) -> None:
        """Use at most so many connections."""
        if most != self._most:
            self._most = most
            self._order(lambda: None)

    def close(self) -> None:
        """Have the thread close all connections, and end."""
        self._order(self._stop)

    def _order(self, work: Callable[[], None]) -> bool:
        """Have the thread call `work`; return False if it has ended."""
        with self._lock:
            if not self._is_closed:
                self._orders.append(work)
                with contextlib.suppress(BlockingIOError):  # it has been rung often enough
                    self._bell_rope.send(b"\0")
            return not self._is_closed

    # ---------------------------------------------------------------------------------- its thread

    def _run(self) -> None:
        with self._bell, self._bell_rope:
            while not self._is_closed:
                self._resize()
                has_dealt = self._deal()
                self._measure()
                self._serve_sockets(may_wait=not has_dealt)
                while self._orders:
                    self._orders.popleft()()
        while self.lanes:
            self._remove(self.lanes[0])
        self._fail_queue("its process has been replaced")

    def _stop(self) -> None:
        with self._lock:
            self._is_closed = True

    def _add(self, pieces: Sequence[Piece]) -> None:
        if not self._is_busy():
            self.growth.note_pause(time.monotonic() - self.used_at)
            self.used_at = time.monotonic()
        self._queue.extend(pieces)

    def _is_busy(self) -> bool:
        return self._has_pieces() or any(lane.unconfirmed_bytes for lane in self.lanes)

    def _has_pieces(self) -> bool:
        while self._queue and self._queue[0].push.is_ended:
            self._queue.popleft()
        return bool(self._queue)

    @property
    def _wanted(self) -> int:
        return min(self.growth.count, self._most) if self.searches else 1

    def _deal(self) -> bool:
        """Give a few blocks to the connections that deliver them soonest; return whether any."""
        if not self._has_pieces():
            return False
        windows = {lane: self._window_bytes(lane) for lane in self.lanes[: self._wanted]}
        free = [lane for lane in windows if lane.has_room(windows[lane])]
        free.sort(key=lambda lane: lane.unconfirmed_bytes / windows[lane])
        count = _BLOCKS_OF_WINDOW * min(self._wanted, 2)  # more let connections end together
        for lane in free:
            if not self._has_pieces():
                break
            wanted = max(windows[lane] / count, _BLOCK_BYTES_LEAST)
            limiter = self._uplink.limiter.unless(is_unlimited(self._queue[0].push.token))
            block = self._queue[0].cut(block_bytes(limiter.rate, wanted))
            if not self._queue[0].memory:
                self._queue.popleft()
            try:
                lane.send(block, limiter.send(len(block.memory), time.monotonic()))
            except OSError as error:
                self._note_broken(lane, error)
        return bool(free)

    def _window_bytes(self, lane: Lane) -> float:
        """Return how much a connection may have sent without a receipt.

        Short paths that share the link get equally little. Its queue then loses nothing, and they
        advance evenly; TCP would let one fall behind, for which a whole average waits.
        """
        if self._failures:  # a proxy may end each connection before its first receipt is back
            return _BLOCK_BYTES_LEAST
        if self.growth.is_short:
            windows = [pool.busy_window_bytes for pool in self._uplink.pools]
            busy = [window for window in windows if window is not None]
            if len(busy) > 1:
                share = _SHARED * sum(busy) / len(busy)
                return min(max(share, _SHARED_BYTES_LEAST), _WINDOW_BYTES_MAX)
        least = max(_WINDOW_BYTES_LEAST / self._wanted, 2 * _BLOCK_BYTES_LEAST)
        return min(max(lane.window.num_bytes, least), _WINDOW_BYTES_MAX)

    def _serve_sockets(self, *, may_wait: bool) -> None:
        """Wait for an order, a receipt or room to write, and serve the connections."""
        if may_wait and len(self.lanes) > 1 and self._uplink.limiter.rate is None:
            time.sleep(min(_GATHER_ROUND_TRIPS * self.growth.round_trip_s, _GATHER_S_MAX))
        now = time.monotonic()
        look_s = self._uplink.keepalive_s / _LOOKS if self.lanes else _BACKOFF_S
        wait_s = min(look_s, _LOOK_S_MAX) if may_wait else 0.0
        sockets = select.poll()
        sockets.register(self._bell, select.POLLIN)
        for lane in self.lanes:
            is_due = lane.due_at <= now
            if not is_due:
                wait_s = min(wait_s, lane.due_at - now)
            writes = select.POLLOUT if lane.is_writing and is_due else 0
            sockets.register(lane.descriptor, select.POLLIN | writes)
        timeout_ms = None if self.busy_window_bytes is None else 1000 * wait_s
        events = dict(sockets.poll(timeout_ms))
        if self._bell.fileno() in events:
            self._bell.recv(4096)
        for lane in list(self.lanes):
            try:
                self._serve(lane, events.get(lane.descriptor, 0), now)
            except OSError as error:
                self._note_broken(lane, error)

    def _serve(self, lane: Lane, events: int, now: float) -> None:
        if events & ~select.POLLOUT:
            self.moved_bytes += lane.read_receipts()
            if lane.has_delivered:
                self.used_at = time.monotonic()
                self._failures = 0
        if events & select.POLLOUT:
            lane.flush()
        if lane.unconfirmed_bytes and self._is_silent(lane, now - lane.awaited_since):
            raise TimeoutError("timed out")

    def _is_silent(self, lane: Lane, waited_s: float) -> bool:
        """Return whether a connection has gone without a receipt for too long."""
        keepalive_s = self._uplink.keepalive_s
        if waited_s <= _SILENT_KEEPALIVES * keepalive_s:  # spares the question to the kernel
            return False
        return waited_s > _SILENT_KEEPALIVES * lane.connection.grown(keepalive_s)

    def _measure(self) -> None:
        """Report the bytes since the last call, if all connections had work meanwhile."""
        now = time.monotonic()
        all_bytes = sum(pool.moved_bytes for pool in self._uplink.pools)
        count = self.growth.count
        if self._full_since is not None and self.searches:
            since, own_before, all_before = self._full_since
            own_bytes = self.moved_bytes - own_before
            other_bytes = max(all_bytes - all_before - own_bytes, 0)
            self.growth.note_moved(own_bytes, now - since, other_bytes, self._has_queue)
        if count != self.growth.count:
            state = self.growth.state()
            _log.debug("pool for %s had %d connections: %s", self._address, count, state)
        is_steady = count == self.growth.count and 0 < len(self.lanes) <= self._wanted
        is_full = is_steady and all(lane.unconfirmed_bytes for lane in self.lanes)
        is_full = is_full and not self._dialling
        self._full_since = (now, self.moved_bytes, all_bytes) if is_full else None
        window_bytes = sum(lane.window.num_bytes for lane in self.lanes)
        is_busy = is_full or self._is_busy()
        self.busy_window_bytes = window_bytes if is_busy else None

    def _has_queue(self) -> bool:
        try:
            return bool(self.lanes) and self.lanes[0].connection.has_queue()
        except OSError:  # it has just broken, which the next poll shows
            return False

    # -------------------------------------------------------------- opening and losing connections

    def _resize(self) -> None:
        """Close the connections that are too many, and while there is work open those missing."""
        for lane in self.lanes[self._wanted :]:
            if not lane.unconfirmed_bytes:
                self._remove(lane)
        now = time.monotonic()
        wanted = self._wanted if now >= self._grows_at else 1
        while len(self.lanes) + self._dialling < wanted and now >= self._dials_at:
            if not self._is_busy():
                return
            self._dialling += 1
            threading.Thread(target=self._dial, name="dial", daemon=True).start()

    def _dial(self) -> None:
        """Open a connection, in a thread of its own."""
        try:
            connection, round_trip_s = self._connect()
        except OSError as error:
            self._order(partial(self._note_dialled, error))
            return
        if not self._order(partial(self._note_dialled, connection, round_trip_s)):
            connection.close()

    def _note_dialled(self, outcome: Connection | OSError, round_trip_s: float = math.inf) -> None:
        self._dialling -= 1
        if isinstance(outcome, OSError):
            self._note_failure(outcome)
        else:
            self._was_reached = True
            self.growth.note_round_trip(round_trip_s)
            self.lanes.append(Lane(outcome, self.growth))

    def _remove(self, lane: Lane) -> None:
        self.lanes.remove(lane)
        self._queue.extendleft(reversed(lane.close()))
        self._full_since = None

    def _note_broken(self, lane: Lane, error: OSError) -> None:
        self._remove(lane)
        self._note_failure(error)

    def _note_failure(self, error: OSError) -> None:
        """Decide when to dial again. Only the last connection fails all, if that is in vain."""
        _log.debug("a connection to %s has ended: %r", self._address, error)
        now = time.monotonic()
        if self.lanes or self._dialling:
            if now >= self._grows_at:  # those that fail together count once
                is_repeated = now < self._grows_at + _REPLACE_MAX_S
                doubled_s = min(2 * self._replace_s, _REPLACE_MAX_S)
                self._replace_s = doubled_s if is_repeated else _REPLACE_S
                self._grows_at = now + self._replace_s
        elif self._has_pieces():
            self._failures += 1
            self._dials_at = now + _BACKOFF_S * self._failures
            keepalive_s = grown(self._uplink.keepalive_s)
            is_silent = now - self.used_at >= 2 * _SILENT_KEEPALIVES * keepalive_s
            has_failed_often = self._failures >= _FAILURES_MAX
            if not self._was_reached or has_failed_often or is_silent:
                self._failures = 0
                self._fail_queue(str(error.strerror or error))

    def _fail_queue(self, why: str) -> None:
        self._fail(self._queue, why)
        self._queue.clear()

    def _fail(self, pieces: Sequence[Piece], why: str) -> None:
        for piece in pieces:
            piece.push.fail(f"{self._address}: {why}")
