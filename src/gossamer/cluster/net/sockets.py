"""TCP connections for threads, with TLS by the run's certificates."""

import contextlib
import os
import select
import socket
import ssl
import threading
from collections.abc import Callable

from gossamer.cluster.net.addresses import is_loopback, is_wildcard, split_address
from gossamer.cluster.net.certs import Identity, identity_of
from gossamer.cluster.net.keepalive import grown, grown_by
from gossamer.cluster.net.local_users import owner_of_caller
from gossamer.cluster.net.socket_info import TcpUsage, tcp_usage

_PROBES_MAX = 6  # unanswered in a row, after which an idle connection has broken
_PROBE_MAX_S = 600
_QUEUE_SHARE = 0.5  # of the shortest round trip, by which a queue lengthens it at least
_QUEUE_S_LEAST = 0.01  # delayed acknowledgements may add as much
_RECORD_BYTES = 1 << 14  # of TLS, which would keep the rest of one where no poll sees it
_NOT_READY = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

Dial = Callable[[str, float], socket.socket]
"""Opens a connection to HOST:PORT within so many seconds. Raises `OSError`."""


def dial_tcp(address: str, timeout_s: float) -> socket.socket:
    """Open a direct connection; see `Dial`."""
    try:
        return socket.create_connection(split_address(address), timeout_s)
    except UnicodeError:
        raise OSError(f"{address!r} has no valid host name") from None


def listen_at(host: str, port: int = 0) -> socket.socket:
    """Return a socket that listens at `host`; port 0 takes a free one. Raises `OSError`."""
    if is_wildcard(host) and socket.has_dualstack_ipv6():  # either stands for both, as in gRPC
        return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    # The name "localhost" has an address of each family.
    family = min(found[0] for found in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM))
    return socket.create_server((host, port), family=family)


def send_at_once(connected: socket.socket) -> None:
    """Keep TCP from holding small writes back; the end of a tunnel is no TCP socket."""
    if connected.family in (socket.AF_INET, socket.AF_INET6):
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def allow_many_sockets() -> None:
    """Raise this process's limit of open files, often 1024, as far as it may."""
    with contextlib.suppress(ImportError, ValueError, OSError):
        import resource

        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


class Connection:
    """A connection that one thread uses and closes, and that any thread may interrupt.

    All methods raise `OSError` if it breaks, or is silent for longer than its timeout.

    Args:
        tls: None: plain text.
        peer: the name that the certificate of the other end must have; None: this end has accepted
            the connection, and any certificate of the authority will do.

    Attributes:
        is_tcp: false for the end of a tunnel.
    """

    def __init__(
        self, connected: socket.socket, tls: ssl.SSLContext | None, peer: str | None = None
    ) -> None:
        self._closing = threading.Lock()
        try:
            send_at_once(connected)
            if tls is not None:
                connected = tls.wrap_socket(
                    connected, peer is None, do_handshake_on_connect=False, server_hostname=peer
                )
        except OSError:
            connected.close()
            raise
        self._socket = connected
        self._is_accepted = peer is None
        self.is_tcp = connected.family in (socket.AF_INET, socket.AF_INET6)

    def handshake(self, timeout_s: float) -> Identity | None:
        """Set the timeout, and return who is at the other end; None in plain text.

        In plain text, a connection is accepted only from this process's own user.
        """
        self.set_timeout(timeout_s)
        if not isinstance(self._socket, ssl.SSLSocket):
            if self._is_accepted and self.is_tcp:
                ends = self._socket.getpeername()[:2], self._socket.getsockname()[:2]
                if owner_of_caller(*ends) != os.geteuid():
                    raise ConnectionError("another user calls")
            return None
        self._socket.do_handshake()
        certificate = self._socket.getpeercert(binary_form=True)
        assert certificate is not None  # both ends require one
        return identity_of(ssl.DER_cert_to_PEM_cert(certificate).encode())

    def shortest_round_trip_s(self) -> float | None:
        """Return the kernel's measurement, which no busy process lengthens.

        None if there is none, or if the other end is on this machine and so may be a forwarder.
        """
        usage = tcp_usage(self._socket)
        if usage is None or not self.is_tcp:
            return None
        peer = self._socket.getpeername()[0].removeprefix("::ffff:")  # IPv4 at a port for both
        return None if is_loopback(peer) else usage.least_round_trip_s or None

    def has_queue(self) -> bool:
        """Return whether the kernel's recent round trips show a queue on the path."""
        shortest_s = self.shortest_round_trip_s()
        usage = self.usage()
        if shortest_s is None or usage is None:
            return False
        return usage.round_trip_s - shortest_s > max(_QUEUE_SHARE * shortest_s, _QUEUE_S_LEAST)

    def grown(self, timeout_s: float) -> float:
        """Return a timeout, lengthened for the delay of this connection or the process's others."""
        usage = self.usage()
        return grown(timeout_s if usage is None else grown_by(usage.round_trip_s, timeout_s))

    def keep_alive(self, period_s: float) -> None:
        """Have the kernel probe the idle connection, so that no NAT or firewall forgets it."""
        if not self.is_tcp:
            return  # a tunnel has pings of its own
        seconds = int(min(max(period_s, 1), _PROBE_MAX_S))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (
            ("TCP_KEEPIDLE", seconds),
            ("TCP_KEEPALIVE", seconds),  # the same on macOS
            ("TCP_KEEPINTVL", seconds),
            ("TCP_KEEPCNT", _PROBES_MAX),
        ):
            self._set_tcp_option(name, value)

    def limit_unsent(self, num_bytes: int) -> None:
        """Have the kernel take no more while so many bytes wait for their first transmission."""
        self._set_tcp_option("TCP_NOTSENT_LOWAT", num_bytes)

    def _set_tcp_option(self, name: str, value: int) -> None:
        """Set an option if this system has it; sandboxes lack some."""
        if self.is_tcp and hasattr(socket, name):
            with contextlib.suppress(OSError):
                self._socket.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def set_timeout(self, timeout_s: float) -> None:
        """Set how long a read or write may wait without moving a byte."""
        self._socket.settimeout(timeout_s)

    def write(self, data: bytes | memoryview) -> None:
        """Write all of `data`. Unlike in `sendall`, the timeout does not limit the whole."""
        rest = memoryview(data)
        while rest:
            rest = rest[self._socket.send(rest) :]

    def read_some(self, memory: memoryview) -> int:
        """Read at least one byte into `memory`, and return how many."""
        count = self._socket.recv_into(memory)
        if count == 0:
            raise ConnectionError("the other end has closed the connection")
        return count

    def read(self, num_bytes: int) -> bytes:
        """Return the next `num_bytes`."""
        memory = memoryview(bytearray(num_bytes))
        rest = memory
        while rest:
            rest = rest[self.read_some(rest) :]
        return bytes(memory)

    def write_ready(self, parts: list[memoryview]) -> list[memoryview]:
        """With the timeout 0, write as much as is taken; return the rest, which has to be next."""
        rest = [part for part in parts if part]
        has_tls = isinstance(self._socket, ssl.SSLSocket)
        if has_tls:  # or each record would pass through the kernel by itself
            self._set_tcp_option("TCP_CORK", 1)
        with contextlib.suppress(*_NOT_READY):
            while rest:
                count = self._socket.send(rest[0]) if has_tls else self._socket.sendmsg(rest)
                while rest and count >= len(rest[0]):
                    count -= len(rest.pop(0))
                if count:
                    rest[0] = rest[0][count:]
        if has_tls:
            self._set_tcp_option("TCP_CORK", 0)
        return rest

    def read_ready(self) -> bytes:
        """With the timeout 0, return the few bytes that have come, if there are any."""
        data = b""
        with contextlib.suppress(*_NOT_READY):
            while len(data) < _RECORD_BYTES and (more := self._socket.recv(_RECORD_BYTES)):
                data += more
            if not data:
                raise ConnectionError("the other end has closed the connection")
        return data

    def read_gathered(self, memory: memoryview, gather_s: float) -> int:
        """Do `read_some`, after its bytes have had up to `gather_s` to gather in the kernel.

        On a slow link, a thread that woke for each packet would take most of a transfer's CPU time.
        """
        self._await_bytes(len(memory), gather_s)
        count = self.read_some(memory)
        if count == len(memory):
            return count
        timeout_s = self._socket.gettimeout()
        self._socket.settimeout(0)
        with contextlib.suppress(*_NOT_READY):
            while count < len(memory):
                count += self.read_some(memory[count:])
        self._socket.settimeout(timeout_s)
        return count

    def _await_bytes(self, num_bytes: int, timeout_s: float) -> None:
        """Sleep until most of so many bytes have come."""
        if self.is_tcp and num_bytes > 2 * _RECORD_BYTES:
            readable = select.poll()
            readable.register(self._socket, select.POLLIN)
            most = num_bytes - _RECORD_BYTES  # TLS may have taken some already
            with contextlib.suppress(OSError):  # a system without the option
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, most)
                readable.poll(1000 * timeout_s)
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    def fileno(self) -> int:
        """Return the descriptor to poll."""
        return self._socket.fileno()

    def usage(self) -> TcpUsage | None:
        """Return what the kernel has counted, in any thread; None if it does not tell."""
        with self._closing:
            return tcp_usage(self._socket)

    def interrupt(self) -> None:
        """Fail the present and all later reads and writes."""
        with self._closing, contextlib.suppress(OSError):
            # `SSLSocket.shutdown` would first switch the other thread to plain text.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection, also for the processes that were forked meanwhile."""
        self.interrupt()
        with self._closing:
            self._socket.close()
        if isinstance(self._socket, ssl.SSLSocket):
            _forget_tls_errors()


def _forget_tls_errors() -> None:
    """Empty this thread's queue of OpenSSL's errors.

    Python leaves a broken pipe there, and raises it again whenever another of the thread's
    connections has to wait. It has no call for this, but empties the queue after a bad cipher.
    """
    with contextlib.suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("no such cipher")
