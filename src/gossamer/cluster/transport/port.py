"""The receiving end of the data path: a port that reads blocks into the payloads' own memory."""

import contextlib
import logging
import os
import socket
import threading
import time
from dataclasses import dataclass

from gossamer.cluster.net.certs import Credentials, Identity
from gossamer.cluster.net.sockets import Connection, listen_at
from gossamer.cluster.transport.arrivals import Arrivals, Slot, key_of
from gossamer.cluster.transport.blocks import (
    BLOCK_HEADER,
    HELLO,
    RECEIPT,
    block_bytes,
    is_unlimited,
    parse_block_header,
)
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.wire import ID_BYTES, Refused

_log = logging.getLogger(__name__)

_RECEIPT_S = 0.05  # within a block, so that a slow link shows progress
_GATHERS = 8  # in each keepalive: the waits in which a block's packets gather in the kernel
_GATHER_S_MAX = 0.5
_SILENT_S = 60.0  # within a block, beyond the keepalive; the sender gives up long before
_CONNECTIONS_LEAST = 1024  # each rank of each peer may have one, and more on a long path
_ACCEPT_S = 0.5  # not every system wakes a thread whose listening socket is shut down
_END_S = 2.0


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
