"""The sending end of the data path: a port that serves pieces from the payloads' own memory."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from xxhash import xxh3_64_intdigest

from gossamer.cluster.net.certs import Credentials, Identity
from gossamer.cluster.net.sockets import Connection, listen_at
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.pieces import (
    BLOCK_BYTES_LEAST,
    BLOCK_END,
    BLOCK_START,
    IDLE_S,
    REQUEST,
    block_bytes,
)
from gossamer.cluster.transport.wire import ID_BYTES

_CONNECTIONS_LEAST = 1024  # each rank of each peer may have one, and more on a long path
_ACCEPT_S = 0.5  # not every system wakes a thread whose listening socket is shut down
_END_S = 2.0


@dataclass(eq=False)
class _Loan:
    memory: memoryview
    borrower: str
    edition: int
    on_read: Callable[[], None] | None
    served_bytes: int = 0

    def is_for(self, caller: Identity | None) -> bool:
        return caller is None or (caller.name == self.borrower and caller.edition >= self.edition)


class Lender:
    """One process's data port, with a thread for each connection. All methods are thread-safe.

    Args:
        host, port: to listen at; port 0 takes a free one.
        credentials: None: plain text.
        limiter: of the link's sending direction.

    Raises `OSError` if it cannot listen.
    """

    def __init__(
        self,
        host: str,
        credentials: Credentials | None,
        limits: Limits,
        limiter: RateLimiter,
        port: int = 0,
    ) -> None:
        self._tls = None if credentials is None else credentials.for_socket(accepts=True)
        self._limits = limits
        self._limiter = limiter
        self._loans: dict[bytes, _Loan] = {}  # by token
        self._lock = threading.Lock()
        self._threads: dict[Connection, threading.Thread] = {}
        self._closed = threading.Event()
        self._listener = listen_at(host, port)
        self._listener.settimeout(_ACCEPT_S)
        self.port: int = self._listener.getsockname()[1]
        self.port_id = os.urandom(ID_BYTES)
        self._acceptor = threading.Thread(target=self._accept, name="data port", daemon=True)
        self._acceptor.start()

    def lend(
        self,
        token: bytes,
        memory: memoryview,
        borrower: str,
        edition: int,
        on_read: Callable[[], None] | None = None,
    ) -> None:
        """Serve `memory` under `token` until `end`.

        Args:
            borrower, edition: the name, and the lowest edition, of the certificate that may ask.
            on_read: called in a thread, once as many bytes have left as `memory` has.
        """
        self._loans[token] = _Loan(memory, borrower, edition, on_read)

    def end(self, token: bytes) -> None:
        """End a loan. Its memory may be written to at once: no block that is read later counts."""
        self._loans.pop(token, None)

    def connections(self) -> list[Connection]:
        """Return the open connections."""
        with self._lock:
            return list(self._threads)

    def close(self) -> None:
        """End all loans, connections and threads."""
        self._loans.clear()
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
                    thread = self._threads[connection] = threading.Thread(
                        target=self._serve, args=(connection,), name="lend", daemon=True
                    )
                    thread.start()

    def _serve(self, connection: Connection) -> None:
        limits = self._limits
        try:
            caller = connection.handshake(max(limits.header_timeout, limits.keepalive))
            connection.keep_alive(limits.keepalive)
            connection.write(self.port_id)
            connection.set_timeout(2 * IDLE_S + limits.keepalive)  # the caller gives up first
            while True:
                self._answer(connection, caller, connection.read(REQUEST.size))
        except OSError:
            pass  # the caller connects again if it needs more; the message's stream tells failures
        finally:
            connection.close()
            with self._lock:
                del self._threads[connection]

    def _answer(self, connection: Connection, caller: Identity | None, request: bytes) -> None:
        """Write the blocks of one piece."""
        token, start, end, largest = REQUEST.unpack(request)
        if start >= end or largest == 0 or largest % BLOCK_BYTES_LEAST:
            raise ConnectionError("a request that makes no sense")
        while start < end:
            count = min(end - start, largest, block_bytes(self._limiter.rate))
            loan = self._loans.get(token)
            if loan is None or not loan.is_for(caller) or end > len(loan.memory):
                connection.write(BLOCK_START.pack(0))
                return
            connection.write(BLOCK_START.pack(count))  # before any wait: it shows the round trip
            now = time.monotonic()
            if (wait_s := self._limiter.send(count, now) - now) > 0:
                self._closed.wait(wait_s)
            block = loan.memory[start : start + count]
            connection.write(block)
            checksum = xxh3_64_intdigest(block)
            has_lasted = token in self._loans  # only now has the last byte been read
            connection.write(BLOCK_END.pack(has_lasted, checksum))
            if not has_lasted:
                return
            start += count
            self._count(loan, count)

    def _count(self, loan: _Loan, num_bytes: int) -> None:
        with self._lock:
            loan.served_bytes += num_bytes
            if loan.served_bytes >= len(loan.memory) and loan.on_read is not None:
                loan.on_read()
                loan.on_read = None
