"""The connections to one data port, and the thread that writes blocks to them.

Pieces wait in one queue, in the order of their messages, so that the first message is complete
early. Their blocks are dealt to as many connections as the path needs (`growth`), to each in
proportion to its rate. If one breaks, its blocks without a receipt go back to the queue's front.
Connections stay open between rounds. A `Lane` is one of them, with the pieces that it writes.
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

from xxhash import xxh3_64_intdigest

from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.net.sockets import Connection
from gossamer.cluster.transport.blocks import (
    BLOCK_HEADER,
    NO_TOKEN,
    RECEIPT,
    BlockHeader,
    block_bytes,
    is_unlimited,
)
from gossamer.cluster.transport.growth import ConnectionSearch, SendWindow
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.wire import Reason, Refused

_UNCONFIRMED_MAX = 1024  # blocks, whose receipts fit into any socket's buffer
_UNSENT_SHARE, _UNSENT_BYTES_LEAST = 1 / 8, 64 << 10  # of the window: half a round trip
_PING = BLOCK_HEADER.pack(*BlockHeader(NO_TOKEN))

OnPushed = Callable[[Refused | None], None]
"""Called with None once all bytes have left, and with the reason if they cannot be delivered."""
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


class Push:
    """The state of a payload, or of one rank's part of it, that is being pushed. Thread-safe.

    Attributes:
        is_ended: no more of it is to be sent.
    """

    def __init__(self, token: bytes, num_bytes: int, report: OnPushed) -> None:
        self.token = token
        self.is_ended = False
        self._unwritten_bytes = num_bytes
        self._report = report
        self._lock = threading.Lock()

    def count_written(self, num_bytes: int) -> None:
        """Count bytes that have left for the first time."""
        with self._lock:
            self._unwritten_bytes -= num_bytes
            if self._unwritten_bytes == 0 and not self.is_ended:
                self._report(None)

    def fail(self, why: str) -> None:
        """End it, because a port cannot be reached."""
        with self._lock:
            if not self.is_ended:
                self.is_ended = True
                self._report(Refused(Reason.UNREACHABLE, why))


@dataclass(eq=False, slots=True)
class Piece:
    """Consecutive bytes of a payload, for one port.

    Args:
        offset: where they go in the receiving process's part of the payload.
        checksum: the checksum of a block that has been written whole, and so may have arrived.
    """

    push: Push
    offset: int
    memory: memoryview
    checksum: int | None = None

    def cut(self, num_bytes: int) -> Piece:
        """Remove the first `num_bytes`, and return them; a block that is repeated stays whole."""
        if self.checksum is not None:
            num_bytes = len(self.memory)
        first = Piece(self.push, self.offset, self.memory[:num_bytes], self.checksum)
        self.offset += len(first.memory)
        self.memory = self.memory[num_bytes:]
        return first


class Lane:
    """A connection that never blocks, with its blocks that have no receipt yet. For one thread.

    Its methods raise `OSError` if it breaks.

    Attributes:
        due_at: the time until which the rate limit holds its newest block back.
        awaited_since: from when a receipt is due, if any bytes lack one.
        has_delivered: a whole block has its receipt.
    """

    def __init__(self, connection: Connection, growth: ConnectionSearch) -> None:
        connection.set_timeout(0)
        self.connection = connection
        self.descriptor = connection.fileno()
        self.window = SendWindow()
        self.unconfirmed_bytes = 0
        self.due_at = self.awaited_since = 0.0
        self.has_delivered = False
        self._growth = growth
        self._blocks: deque[tuple[int, Piece]] = deque()  # each with the receipt that confirms it
        self._unwritten: list[memoryview] = []  # of the newest block
        self._checksum = 0  # of that block
        self._confirmed_bytes = 0
        self._receipts = b""  # the beginning of one
        self._heard_at = 0.0
        self._is_pinged = False

    @property
    def is_writing(self) -> bool:
        """Return whether a block is not yet written whole."""
        return bool(self._unwritten)

    def has_room(self, window_bytes: float) -> bool:
        """Return whether it takes another block."""
        is_free = not self._unwritten and len(self._blocks) < _UNCONFIRMED_MAX
        return is_free and self.unconfirmed_bytes < window_bytes

    def send(self, block: Piece, due_at: float) -> None:
        """Checksum a block, and write it from `due_at` on, while it is in the cache."""
        memory = block.memory if block.checksum is None else memoryview(bytes(block.memory))
        self._checksum = xxh3_64_intdigest(memory)
        if block.checksum not in (None, self._checksum):
            return  # its message is over and its memory in other use, which a rank learns late
        if not self._growth.is_short:  # if it slows down, it must not hold what others could carry
            self.connection.limit_unsent(
                int(max(_UNSENT_SHARE * self.window.num_bytes, _UNSENT_BYTES_LEAST))
            )
        now = time.monotonic()
        ping = b""
        if not self.unconfirmed_bytes:
            self._heard_at, self.awaited_since = now, max(now, due_at)
            self._is_pinged = not self._growth.is_short
            ping = _PING if self._is_pinged else b""
        header = ping + BLOCK_HEADER.pack(
            block.push.token, block.offset, len(memory), self._checksum
        )
        self.unconfirmed_bytes += len(header) + len(memory)
        self._blocks.append((self._confirmed_bytes + self.unconfirmed_bytes, block))
        self._unwritten = [memoryview(header), memory]
        self.due_at = due_at
        if due_at <= now:
            self.flush()
        elif ping and memory:  # the rate limit is no part of the round trip
            self._unwritten[:1] = self.connection.write_ready(self._unwritten[:1])

    def flush(self) -> None:
        """Write as much of the newest block as the connection takes."""
        self._unwritten = self.connection.write_ready(self._unwritten)
        block = self._blocks[-1][1]
        if not self._unwritten and block.checksum is None:
            block.checksum = self._checksum
            block.push.count_written(len(block.memory))

    def read_receipts(self) -> int:
        """Read the receipts that have come, and return how many more bytes they confirm."""
        receipts = self._receipts + self.connection.read_ready()
        whole = len(receipts) - len(receipts) % RECEIPT.size
        self._receipts = receipts[whole:]
        if not whole:
            return 0
        more: int = RECEIPT.unpack_from(receipts, whole - RECEIPT.size)[0] - self._confirmed_bytes
        if not 0 < more <= self.unconfirmed_bytes - self.is_writing:
            raise ConnectionError("a receipt for bytes that were not sent")
        now = time.monotonic()
        if self._is_pinged:
            self._is_pinged = False
            by_kernel_s = self.connection.shortest_round_trip_s() or math.inf
            self._growth.note_round_trip(min(now - self._heard_at, by_kernel_s))
        self.window.note_moved(more, now - self._heard_at, self._growth.ahead_s)
        self._heard_at, self.awaited_since = now, max(now, self.due_at)
        self._confirmed_bytes += more
        self.unconfirmed_bytes -= more
        while self._blocks and self._blocks[0][0] <= self._confirmed_bytes:
            self._blocks.popleft()
            self.has_delivered = True
        return more

    def close(self) -> list[Piece]:
        """Close the connection, and return the blocks that may not have arrived."""
        self.connection.close()
        return [block for _, block in self._blocks]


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
