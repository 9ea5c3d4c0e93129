"""The receiving end of the data path: threads that read pieces into the payloads' own memory.

The pieces from one data port wait in one queue, in the order of their messages, so that the first
message is complete early. A pool of connections empties that queue. If one breaks, what it had not
yet received goes back to the queue's front.
"""

from __future__ import annotations

import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from xxhash import xxh3_64_intdigest

from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.sockets import Connection, Dial, dial_tcp
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.pieces import (
    BLOCK_END,
    BLOCK_START,
    IDLE_S,
    REQUEST,
    DataPort,
    block_bytes,
)
from gossamer.cluster.transport.wire import ID_BYTES, Reason, Refused, are_finite

CONNECTIONS = 1  # to one data port
_PORTS_MAX = 4096  # at a time, as each takes a thread
_PIECE_BYTES = 4 << 20
_AHEAD_BYTES, _AHEAD_PIECES = 64 << 20, 256  # that one connection has asked for and not received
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
        token: of the loan.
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
        self._lock = threading.Lock()

    def start(self, fetch: Fetch, ranges: Sequence[ByteRange], peer: str) -> None:
        """Begin to fill the memory of `fetch`, which `ranges` cover.

        Args:
            peer: the name that the certificate at the ports must have.
        """
        pieces: dict[DataPort, list[_Piece]] = {}
        for part in ranges:
            memory = fetch.memory[part.target : part.target + part.num_bytes]
            pieces.setdefault(part.port, []).extend(
                _Piece(fetch, part.source + offset, memory[offset : offset + _PIECE_BYTES])
                for offset in range(0, part.num_bytes, _PIECE_BYTES)
            )
        with self._lock:
            self._pools = {key: pool for key, pool in self._pools.items() if pool.is_open}
            if len({*self._pools, *((port, peer) for port in pieces)}) > _PORTS_MAX:
                fetch.fail(Refused(Reason.UNREACHABLE, f"more than {_PORTS_MAX} data ports"))
                return
            for port, wanted in pieces.items():
                if (port, peer) not in self._pools:
                    self._pools[port, peer] = _Pool(port, peer, self._settings)
                self._pools[port, peer].add(wanted)

    def close(self) -> None:
        """End all connections and threads."""
        with self._lock:
            pools = list(self._pools.values())
        for thread in [thread for pool in pools for thread in pool.close()]:
            thread.join(_END_S)


@dataclass(frozen=True)
class _Settings:
    tls: ssl.SSLContext | None
    keepalive_s: float
    limiter: RateLimiter
    dial: Dial
    reached: set[DataPort] = field(default_factory=set)  # these are not given up at once


class _Pool:
    """The connections to one data port, each with its thread, and the pieces that wait for them."""

    def __init__(self, port: DataPort, peer: str, settings: _Settings) -> None:
        self._port = port
        self._peer = peer
        self._settings = settings
        self._changed = threading.Condition()
        self._queue: deque[_Piece] = deque()
        self._threads: dict[threading.Thread, Connection | None] = {}
        self._closed = threading.Event()
        self._failures = 0  # since the last block
        self._moved_at = 0.0

    @property
    def is_open(self) -> bool:
        return bool(self._threads)

    def add(self, pieces: Sequence[_Piece]) -> None:
        with self._changed:
            self._queue.extend(pieces)
            self._changed.notify_all()
            while len(self._threads) < CONNECTIONS:
                thread = threading.Thread(target=self._work, name="fetch", daemon=True)
                self._threads[thread] = None
                self._moved_at = time.monotonic()
                thread.start()

    def close(self) -> list[threading.Thread]:
        """Interrupt all connections, and return their threads."""
        with self._changed:
            self._closed.set()
            self._queue.clear()
            self._changed.notify_all()
            for connection in filter(None, self._threads.values()):
                connection.interrupt()
            return list(self._threads)

    def _work(self) -> None:
        """Keep one connection for as long as there are pieces."""
        while not self._retires():
            asked: deque[_Piece] = deque()
            try:
                self._use_connection(asked)
            except OSError as error:
                self._take_back(asked, error)
                self._closed.wait(_BACKOFF_S * self._failures)

    def _retires(self) -> bool:
        with self._changed:
            self._queue = deque(piece for piece in self._queue if not piece.fetch.is_over)
            if self._queue and not self._closed.is_set():
                return False
            del self._threads[threading.current_thread()]
            return True

    def _use_connection(self, asked: deque[_Piece]) -> None:
        """Connect, and fetch pieces until none has been wanted for a while. Raises `OSError`."""
        settings = self._settings
        dialled = settings.dial(self._port.address, min(_DIAL_S, settings.keepalive_s))
        connection = Connection(dialled, settings.tls, self._peer)
        try:
            with self._changed:
                self._threads[threading.current_thread()] = connection
                if self._closed.is_set():
                    return
            connection.handshake(settings.keepalive_s)
            if connection.read(ID_BYTES) != self._port.port_id:  # nothing is sent to a stranger
                raise ConnectionError("another program answers there")
            settings.reached.add(self._port)
            connection.set_timeout(_SILENT_KEEPALIVES * settings.keepalive_s)
            while self._ask(connection, asked):
                if not self._read_block(connection, asked[0]):
                    asked.popleft()
        finally:
            connection.close()

    def _ask(self, connection: Connection, asked: deque[_Piece]) -> bool:
        """Request more pieces; if none is under way, wait for some. Return whether any is."""
        requests = []
        largest = block_bytes(self._settings.limiter.rate)
        with self._changed:
            while True:
                room = _AHEAD_BYTES - sum(len(piece.rest) for piece in asked)
                while self._queue and room >= _PIECE_BYTES and len(asked) < _AHEAD_PIECES:
                    if self._queue[0].fetch.is_over:
                        self._queue.popleft()
                        continue
                    asked.append(self._queue.popleft())
                    room -= len(asked[-1].rest)
                    requests.append(_request(asked[-1], largest))
                if asked:
                    break
                if self._closed.is_set() or not self._changed.wait(IDLE_S):
                    return False
                self._moved_at = time.monotonic()
        connection.write(b"".join(requests))
        return True

    def _read_block(self, connection: Connection, piece: _Piece) -> bool:
        """Read the next block of a piece, and return whether more follow."""
        fetch = piece.fetch
        (count,) = BLOCK_START.unpack(connection.read(BLOCK_START.size))
        if count > len(piece.rest):
            raise ConnectionError(f"a block of {count} bytes where {len(piece.rest)} are missing")
        block = piece.rest[:count]
        filled = 0
        try:
            while filled < count:
                more = connection.read_some(block[filled:])
                filled += more
                fetch.count_moved(more)
                self._moved_at = time.monotonic()
            ending = connection.read(BLOCK_END.size) if count else bytes(BLOCK_END.size)
        except OSError:
            fetch.count_moved(-filled)
            raise
        has_lasted, checksum = BLOCK_END.unpack(ending)
        if not has_lasted:
            fetch.fail(Refused(Reason.WITHDRAWN, "its sender gave the transfer up"))
            return False
        now = time.monotonic()
        if (wait_s := self._settings.limiter.receive(count, now) - now) > 0:
            self._closed.wait(wait_s)
        self._failures = 0
        piece.source += count
        piece.rest = piece.rest[count:]
        fetch.check(block, checksum)
        return bool(piece.rest)

    def _take_back(self, asked: deque[_Piece], error: OSError) -> None:
        """Queue the pieces of a broken connection again, or fail all if that is in vain."""
        with self._changed:
            self._queue.extendleft(reversed(asked))
            self._failures += 1
            silent_s = time.monotonic() - self._moved_at
            is_silent = silent_s >= 2 * _SILENT_KEEPALIVES * self._settings.keepalive_s
            was_reached = self._port in self._settings.reached
            if was_reached and self._failures < _FAILURES_MAX and not is_silent:
                return
            self._failures = 0
            why = f"{self._port.address}: {error.strerror or error}"
            while self._queue:
                self._queue.popleft().fetch.fail(Refused(Reason.UNREACHABLE, why))


def _request(piece: _Piece, largest: int) -> bytes:
    return REQUEST.pack(piece.fetch.token, piece.source, piece.source + len(piece.rest), largest)
