"""The receiving end of the data path: its port, and the payloads that are being pushed to it.

A block is read straight into its payload. One that comes before its message has been admitted is
*early*, and waits in the room that was granted ahead. So no payload is allocated on a block's word.
Blocks come in any order, and twice if a connection broke before their receipt.
"""

import contextlib
import logging
import os
import socket
import threading
import time
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from xxhash import xxh3_64_intdigest

from gossamer.cluster.net.certs import Credentials, Identity
from gossamer.cluster.net.sockets import Connection, listen_at
from gossamer.cluster.transport.blocks import (
    BLOCK_BYTES_LEAST,
    BLOCK_HEADER,
    HELLO,
    RECEIPT,
    ROOM_BYTES,
    BlockHeader,
    block_bytes,
    is_unlimited,
    parse_block_header,
)
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.wire import ID_BYTES, Reason, Refused, are_finite

_EARLY_BYTES_MAX = 2 * ROOM_BYTES  # grants shrink as peers join, which senders learn late
_ENDED_KEPT = 4096  # tokens, whose late blocks are not taken for early ones
_GAPS_MAX = 1 << 17  # in one payload; a manifest has fewer ranges
_REPORT_S = 0.05

Key = tuple[str | None, bytes]  # the name in the sender's certificate, and the token
_log = logging.getLogger(__name__)

_RECEIPT_S = 0.05  # within a block, so that a slow link shows progress
_GATHERS = 8  # in each keepalive: the waits in which a block's packets gather in the kernel
_GATHER_S_MAX = 0.5
_SILENT_S = 60.0  # within a block, beyond the keepalive; the sender gives up long before
_CONNECTIONS_LEAST = 1024  # each rank of each peer may have one, and more on a long path
_ACCEPT_S = 0.5  # not every system wakes a thread whose listening socket is shut down
_END_S = 2.0


class Progress(NamedTuple):
    """The state of an arrival.

    Args:
        moved_bytes: read so far, including those of blocks that are not complete.
        seconds: the time for which they were under way, without the wait for room.
        is_over: no more blocks are awaited.
        error: why the payload must not be taken.
    """

    moved_bytes: int = 0
    seconds: float = 0.0
    is_over: bool = False
    error: Refused | None = None


class Destination(NamedTuple):
    """The memory and checks for a payload, or for a process's own part of one.

    Args:
        memory: the buffer to fill.
        dtype: the number type of the values; None: they may be NaN or infinite.
        edition: the lowest that the sender's certificate may have.
        report: called in any thread, now and then while bytes come, and last when it is over.
    """

    memory: memoryview
    dtype: torch.dtype | None
    edition: int
    report: Callable[[Progress], None]


@dataclass(eq=False)
class _Arrival:
    key: Key
    destination: Destination | None = None
    reading: list[Slot] = field(default_factory=list)
    early: list[Slot] = field(default_factory=list)
    early_bytes: int = 0
    edges: list[int] = field(default_factory=list)  # starts and ends of what has been read, in turn
    moved_bytes: int = 0
    checked_bytes: int = 0
    began_at: float = field(default_factory=time.monotonic)
    moved_at: float = field(default_factory=time.monotonic)
    reported_at: float = field(default_factory=time.monotonic)
    is_over: bool = False
    error: Refused | None = None


@dataclass(eq=False, slots=True)
class Slot:
    """The memory that one connection reads one block into."""

    arrival: _Arrival
    block: BlockHeader
    memory: memoryview
    is_early: bool
    edition: int
    interrupt: Callable[[], None]
    moved_bytes: int = 0


class Arrivals:
    """The arrivals of one process. All methods are thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._arrivals: dict[Key, _Arrival] = {}
        self._ended: dict[Key, None] = {}
        self._early_bytes = Counter[str | None]()  # by sender

    def __len__(self) -> int:
        return len(self._arrivals)

    @property
    def early_bytes(self) -> int:
        """Return the memory that early blocks take."""
        with self._changed:
            return self._early_bytes.total()

    # --------------------------------------------------------------------------- for the messages

    def expect(self, key: Key, destination: Destination) -> None:
        """Have a payload's blocks written to its memory, beginning with the early ones."""
        with self._changed:
            arrival = self._arrivals.get(key) or _Arrival(key)
            if key in self._ended or arrival.destination is not None:
                error = Refused(Reason.INTERRUPTED, "its blocks have been dropped")
                destination.report(Progress(is_over=True, error=error))
                return
            self._arrivals[key] = arrival
            arrival.destination = destination
            arrival.began_at += time.monotonic() - arrival.moved_at
            early = self._take_early(arrival)
            if not destination.memory:
                self._end(arrival)
        for slot in early:
            self._check(slot, destination)

    def cancel(self, key: Key) -> None:
        """Take no more blocks of a payload. Those being read are still written to its memory."""
        with self._changed:
            arrival = self._arrivals.get(key) or _Arrival(key)
            arrival.destination = None
            self._end(arrival)

    # ------------------------------------------------------------------------ for the connections

    def give_up(self, key: Key) -> None:
        """Drop a payload's early blocks. An admitted message learns its fate from its stream."""
        with self._changed:
            if key not in self._arrivals or self._arrivals[key].destination is None:
                self.cancel(key)

    def begin(
        self, block: BlockHeader, caller: Identity | None, interrupt: Callable[[], None]
    ) -> Slot | None:
        """Return where to read a block, until `finish` or `abort`; None if it is not wanted.

        Args:
            interrupt: ends the connection. If a block comes again, its first connection may only
                seem dead, and must not write to a payload that has been delivered.
        """
        key = key_of(caller, block.token)
        with self._changed:
            if key in self._ended:
                return None
            arrival = self._arrivals.get(key) or self._arrivals.setdefault(key, _Arrival(key))
            while rivals := [slot for slot in arrival.reading if _overlap(slot.block, block)]:
                rivals[0].interrupt()
                self._changed.wait()
            edition = 0 if caller is None else caller.edition
            if not self._wants(arrival, block, edition):
                return None
            if arrival.destination is not None:
                memory = arrival.destination.memory[block.offset : block.end]
            elif self._make_room(arrival, block):
                memory = memoryview(bytearray(block.num_bytes))
            else:
                return None
            slot = Slot(arrival, block, memory, arrival.destination is None, edition, interrupt)
            arrival.reading.append(slot)
            return slot

    def advance(self, slot: Slot, moved_bytes: int) -> None:
        """Note that so many bytes of a block have been read."""
        arrival = slot.arrival
        with self._changed:
            arrival.moved_bytes += moved_bytes - slot.moved_bytes
            slot.moved_bytes = moved_bytes
            now = arrival.moved_at = time.monotonic()
            if arrival.destination is not None and now - arrival.reported_at >= _REPORT_S:
                arrival.reported_at = now
                arrival.destination.report(Progress(arrival.moved_bytes, now - arrival.began_at))

    def abort(self, slot: Slot) -> None:
        """Forget a block whose connection broke."""
        with self._changed:
            slot.arrival.moved_bytes -= slot.moved_bytes
            slot.arrival.reading.remove(slot)
            self._changed.notify_all()

    def finish(self, slot: Slot) -> None:
        """Check and count a block that has been read, or keep it until its payload is expected."""
        arrival = slot.arrival
        with self._changed:
            self.advance(slot, slot.block.num_bytes)
            arrival.reading.remove(slot)
            self._changed.notify_all()
            _cover(arrival.edges, slot.block)
            destination = arrival.destination
            if destination is None and not arrival.is_over:
                arrival.early.append(slot)
        if destination is not None:
            self._check(slot, destination)

    def _check(self, slot: Slot, destination: Destination) -> None:
        arrival = slot.arrival
        if slot.is_early:
            with self._changed:
                if not self._fits(arrival, slot.block, slot.edition):
                    return
            destination.memory[slot.block.offset : slot.block.end] = slot.memory
        damage = _damage_of(slot, destination.dtype)
        with self._changed:
            arrival.error = arrival.error or damage
            arrival.checked_bytes += slot.block.num_bytes
            if arrival.checked_bytes == len(destination.memory):
                self._end(arrival)

    # ------------------------------------------------------------------------------ under the lock

    def _wants(self, arrival: _Arrival, block: BlockHeader, edition: int) -> bool:
        """Return whether a block is still missing; one that makes no sense ends its arrival."""
        index = bisect_right(arrival.edges, block.offset)
        if index != bisect_left(arrival.edges, block.end) or len(arrival.edges) > 2 * _GAPS_MAX:
            self._end(arrival, Refused(Reason.MALFORMED, "blocks overlap, or are scattered"))
        return index % 2 == 0 and self._fits(arrival, block, edition)

    def _fits(self, arrival: _Arrival, block: BlockHeader, edition: int) -> bool:
        """Return whether an arrival goes on with this block, as far as its destination is known."""
        if (destination := arrival.destination) is not None:
            size = 1 if destination.dtype is None else destination.dtype.itemsize
            if edition < destination.edition:
                self._end(arrival, Refused(Reason.IDENTITY, "a block by a revoked certificate"))
            elif block.end > len(destination.memory) or block.offset % size or block.end % size:
                why = f"a block of {block.num_bytes} bytes at {block.offset}"
                self._end(arrival, Refused(Reason.MALFORMED, why))
        return not arrival.is_over

    def _make_room(self, arrival: _Arrival, block: BlockHeader) -> bool:
        """Count an early block, and return whether its arrival goes on.

        Without room, the sender that has the most loses its oldest payload, and pushes it again.
        """
        num_bytes = block.num_bytes + BLOCK_BYTES_LEAST  # its entries take memory too
        arrival.early_bytes += num_bytes
        self._early_bytes[arrival.key[0]] += num_bytes
        while self._early_bytes.total() > _EARLY_BYTES_MAX:
            ((sender, _),) = self._early_bytes.most_common(1)
            arrivals = self._arrivals.values()
            self._end(next(each for each in arrivals if each.key[0] == sender and each.early_bytes))
        return not arrival.is_over

    def _take_early(self, arrival: _Arrival) -> list[Slot]:
        self._early_bytes[arrival.key[0]] -= arrival.early_bytes
        early, arrival.early, arrival.early_bytes = arrival.early, [], 0
        return early

    def _end(self, arrival: _Arrival, error: Refused | None = None) -> None:
        arrival.is_over = True
        self._take_early(arrival)
        self._arrivals.pop(arrival.key, None)
        self._ended[arrival.key] = None
        if len(self._ended) > _ENDED_KEPT:
            del self._ended[next(iter(self._ended))]
        destination, arrival.destination = arrival.destination, None
        if destination is not None:
            seconds = time.monotonic() - arrival.began_at
            destination.report(Progress(arrival.moved_bytes, seconds, True, error or arrival.error))


def key_of(caller: Identity | None, token: bytes) -> Key:
    """Return the key of a payload. With it, nobody but its sender can add a block."""
    return None if caller is None else caller.name, token


def _overlap(first: BlockHeader, second: BlockHeader) -> bool:
    return first.offset < second.end and second.offset < first.end


def _cover(edges: list[int], block: BlockHeader) -> None:
    """Add a block that lies in a gap; where it touches a neighbour, their edges cancel."""
    for edge in block.offset, block.end:
        index = bisect_left(edges, edge)
        if edges[index : index + 1] == [edge]:
            del edges[index]
        else:
            edges.insert(index, edge)


def _damage_of(slot: Slot, dtype: torch.dtype | None) -> Refused | None:
    if xxh3_64_intdigest(slot.memory) != slot.block.checksum:
        return Refused(Reason.CHECKSUM, "the payload's checksum differs")
    if dtype is not None and not are_finite(slot.memory, dtype):
        return Refused(Reason.NOT_FINITE, "the payload holds NaN or infinity")
    return None


class PortServer:
    """One process's data port, with a thread for each connection. All methods are thread-safe.

    Args:
        host, number: the address to listen at; port 0 takes a free one.
        credentials: None: plain text.
        limiter: the rate limiter of the link's receiving direction.

    Raises `OSError` if it cannot listen.
    """

    def __init__(
        self,
        host: str,
        number: int,
        *,
        credentials: Credentials | None,
        limits: Limits,
        limiter: RateLimiter,
        arrivals: Arrivals,
    ) -> None:
        self._tls = None if credentials is None else credentials.for_socket(accepts=True)
        self._limits = limits
        self._limiter = limiter
        self._arrivals = arrivals
        self._lock = threading.Lock()
        self._threads: dict[Connection, threading.Thread] = {}
        self._closed = threading.Event()
        self._listener = listen_at(host, number)
        self._listener.settimeout(_ACCEPT_S)
        self.number: int = self._listener.getsockname()[1]
        self.port_id = os.urandom(ID_BYTES)
        self._acceptor = threading.Thread(target=self._accept, name="data port", daemon=True)
        self._acceptor.start()

    def close(self) -> None:
        """End all connections and threads."""
        with self._lock:
            self._closed.set()
            threads = dict(self._threads)
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        for connection in threads:
            connection.interrupt()
        for thread in (self._acceptor, *threads.values()):
            thread.join(_END_S)

    def _accept(self) -> None:
        most = max(self._limits.connections_max, _CONNECTIONS_LEAST)
        with self._listener:
            while not self._closed.is_set():
                try:
                    connection = Connection(self._listener.accept()[0], self._tls)
                except TimeoutError:
                    continue
                except OSError:  # the caller has left, or there are no file descriptors
                    self._closed.wait(_ACCEPT_S / 10)
                    continue
                with self._lock:
                    if self._closed.is_set() or len(self._threads) >= most:
                        connection.close()
                        continue
                    thread = threading.Thread(
                        target=self._serve, args=(connection,), name="take", daemon=True
                    )
                    self._threads[connection] = thread
                    thread.start()

    def _serve(self, connection: Connection) -> None:
        limits = self._limits
        try:
            handshake_s = connection.grown(max(limits.header_timeout, limits.keepalive))
            caller = connection.handshake(handshake_s)
            connection.keep_alive(limits.keepalive)
            if connection.read(len(HELLO)) != HELLO:
                raise ConnectionError("another program calls")
            connection.write(self.port_id)
            connection.set_timeout(_SILENT_S + 2 * limits.keepalive)
            gather_s = min(limits.keepalive / _GATHERS, _GATHER_S_MAX)
            reader = _BlockReader(
                connection, caller, self._arrivals, self._limiter, self._closed, gather_s
            )
            while True:
                reader.read_block()
        except OSError:
            pass  # the caller connects again if it has more; the message's stream tells failures
        except Refused as refused:
            _log.debug("a connection to the data port is closed: %s", refused)
        finally:
            connection.close()
            with self._lock:
                del self._threads[connection]


@dataclass(eq=False)
class _BlockReader:
    """Reads the blocks of one connection, and writes their receipts."""

    connection: Connection
    caller: Identity | None
    arrivals: Arrivals
    limiter: RateLimiter
    closed: threading.Event
    gather_s: float
    read_bytes: int = 0

    def read_block(self) -> None:
        """Wait for the next block for as long as it takes. Raises `OSError` and `Refused`."""
        frame = memoryview(bytearray(BLOCK_HEADER.size))
        try:
            count = self.connection.read_some(frame)
        except TimeoutError:
            return  # between rounds; if the kernel has given up, the next read fails
        if count < len(frame):
            frame[count:] = self.connection.read(len(frame) - count)
        block = parse_block_header(bytes(frame))
        self.read_bytes += len(frame)
        if block.num_bytes == 0:
            self.arrivals.give_up(key_of(self.caller, block.token))
        elif slot := self.arrivals.begin(block, self.caller, self.connection.interrupt):
            try:
                self._fill(slot.memory, slot)
            except OSError:
                self.arrivals.abort(slot)
                raise
            self.arrivals.finish(slot)
        else:
            self._fill(memoryview(bytearray(block.num_bytes)), None)
        self.read_bytes += block.num_bytes
        self.connection.write(RECEIPT.pack(self.read_bytes))

    def _fill(self, memory: memoryview, slot: Slot | None) -> None:
        limiter = self.limiter.unless(slot is not None and is_unlimited(slot.block.token))
        is_paced = limiter.rate is not None
        step = block_bytes(limiter.rate)
        due_at = time.monotonic() + _RECEIPT_S
        filled = 0
        while filled < len(memory):
            count = self.connection.read_gathered(memory[filled : filled + step], self.gather_s)
            filled += count
            now = time.monotonic()
            wait_s = 0.0
            if is_paced:
                wait_s = limiter.receive(count, now) - now
            if wait_s > 0:
                if self.closed.wait(wait_s):
                    raise ConnectionError("the port is closed")
                now += wait_s
            if now >= due_at and filled < len(memory):
                due_at = now + _RECEIPT_S
                if slot is not None:
                    self.arrivals.advance(slot, filled)
                self.connection.write(RECEIPT.pack(self.read_bytes + filled))
