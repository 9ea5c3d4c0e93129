"""The data path as a message's stream sees it: a large payload is lent, and then fetched.

gRPC's Python layer copies each byte several times, in the event loop. So the stream of a large
payload carries only a manifest (`pieces`), and the bytes go from memory to memory in threads, over
a second port (`lender`, `fetcher`). Where that port cannot be reached, the message is sent again in
chunks, and so are the next ones to that peer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

from torch import Tensor

from gossamer.cluster.net.addresses import is_loopback, join_address, reachable, split_address
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.revocations import host_name
from gossamer.cluster.net.sockets import Dial
from gossamer.cluster.transport.fetcher import Fetch, Fetcher, Span
from gossamer.cluster.transport.lender import Lender
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.pieces import DataPort, Manifest
from gossamer.cluster.transport.route import Route
from gossamer.cluster.transport.wire import ID_BYTES, Header, Reason, Refused, new_payload
from gossamer.utils.tensors import raw_bytes

_RETRY_S = 600.0  # after which a data port that was out of reach is offered again

Waiting = tuple[float, Callable[[], Awaitable[None]]]
"""A period, and what to call after each one of a long wait, to show the peer a sign of life."""


@dataclass(eq=False)
class Loan:
    """A payload that its receiver may fetch.

    Args:
        end: takes the payload back.
        is_read: set when all of it has left.
    """

    manifest: Manifest
    end: Callable[[], None]
    is_read: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(eq=False)
class Arrival:
    """A payload that is being fetched.

    Args:
        payload: which is being filled.
        fetch: its state.
        is_over: set when it is complete or has failed.
    """

    manifest: Manifest
    payload: Tensor
    fetch: Fetch
    is_over: asyncio.Event


@dataclass(eq=False)
class DataPath:
    """One process's ends of the data path, each opened on first use. For the event loop's thread.

    Args:
        worker: this process's peer id.
        address, advertise: where its gRPC server listens, and where peers connect if elsewhere.
        up, down: the limiters of its link.
        warn: tells the user.
    """

    worker: int
    address: str
    advertise: str | None
    credentials: Credentials | None
    limits: Limits
    up: RateLimiter
    down: RateLimiter
    dial: Dial
    warn: Callable[[str], object]
    port: DataPort | None = None  # once it is open
    _lender: Lender | None = None
    _fetcher: Fetcher | None = None
    _has_warned: bool = False

    # -------------------------------------------------------------------------------------- sending

    def lends(self, header: Header, route: Route) -> bool:
        """Return whether a message's payload is to be lent, and not sent in chunks."""
        is_large = header.num_bytes > self.limits.chunked_max and not header.goes_first
        if not is_large or asyncio.get_running_loop().time() < route.chunks_until:
            return False
        try:
            self._open_lender()
        except Refused as refused:
            self.fall_back(route, str(refused))
            return False
        return True

    async def lend(self, payload: Tensor, route: Route, waiting: Waiting) -> Loan:
        """Lend a payload in host memory to a peer. Raises `Refused` if there is no data port."""
        lender = self._open_lender()
        token = os.urandom(ID_BYTES)
        assert self.port is not None
        manifest = Manifest(token, (self.port,), (payload.numel(),), (0,))
        loan = Loan(manifest, partial(lender.end, token))
        lender.lend(token, memory_of(payload), route.name, route.edition, _setter(loan.is_read))
        return loan

    def _open_lender(self) -> Lender:
        host, port = split_address(self.address)
        if self.advertise is not None and split_address(self.advertise)[1] != port:
            raise Refused(Reason.UNREACHABLE, f"only {self.advertise} is forwarded to it")
        if self._lender is None:
            try:
                self._lender = Lender(host, self.credentials, self.limits, self.up)
            except OSError as error:
                raise Refused(Reason.UNREACHABLE, f"it cannot be opened: {error}") from None
            address = join_address(self._public_host(), self._lender.port)
            self.port = DataPort(address, self._lender.port_id)
        return self._lender

    def _public_host(self) -> str:
        return split_address(self.advertise or reachable(self.address))[0]

    def fall_back(self, route: Route, why: str) -> None:
        """Send a peer's payloads in chunks for a while, as it cannot fetch them."""
        route.chunks_until = asyncio.get_running_loop().time() + _RETRY_S
        self._warn_once(
            f"worker {route.worker} cannot reach the data port of worker {self.worker} ({why}). "
            f"Large payloads go through the port that it listens at instead, which takes more CPU "
            f"time; on links above about 1 Gbit/s, let peers connect to any port of this machine"
        )

    def _warn_once(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self.warn(message)

    # ------------------------------------------------------------------------------------ receiving

    async def fetch(
        self, header: Header, manifest: Manifest, route: Route, waiting: Waiting
    ) -> Arrival:
        """Allocate a payload, and begin to fetch it. Raises `Refused`."""
        self._check_addresses(manifest)
        fetcher = self._open_fetcher()
        payload = new_payload(header)
        is_over = asyncio.Event()
        dtype = header.dtype if header.traffic.is_checked else None
        fetch = Fetch(manifest.token, memory_of(payload), dtype, _setter(is_over))
        spans = []
        sources = [0] * len(manifest.ports)
        target = 0
        for length, rank in zip(manifest.lengths, manifest.ranks, strict=True):
            num_bytes = length * header.dtype.itemsize
            spans.append(Span(manifest.ports[rank], sources[rank], target, num_bytes))
            sources[rank] += num_bytes
            target += num_bytes
        fetcher.start(fetch, spans, host_name(route.name, route.edition))
        return Arrival(manifest, payload, fetch, is_over)

    def _check_addresses(self, manifest: Manifest) -> None:
        for port in manifest.ports:
            if self.credentials is None and not is_loopback(split_address(port.address)[0]):
                why = f"{port.address}: without certificates nothing is sent over a network"
                raise Refused(Reason.UNREACHABLE, why)

    def _open_fetcher(self) -> Fetcher:
        if self._fetcher is None:
            try:
                keepalive_s = self.limits.keepalive
                self._fetcher = Fetcher(self.credentials, keepalive_s, self.down, self.dial)
            except OSError as error:
                raise Refused(Reason.UNREACHABLE, f"TLS cannot be set up: {error}") from None
        return self._fetcher

    async def close(self) -> None:
        """End all connections and threads."""
        for end in (self._lender, self._fetcher):
            if end is not None:
                await asyncio.to_thread(end.close)


def memory_of(payload: Tensor) -> memoryview:
    """Return the bytes of a tensor in host memory, which they keep alive."""
    return raw_bytes(payload).cpu().numpy().data


def _setter(event: asyncio.Event) -> Callable[[], None]:
    """Return a function that sets `event` from any thread."""
    loop = asyncio.get_running_loop()

    def set_event() -> None:
        with contextlib.suppress(RuntimeError):  # the loop has ended, and nobody waits
            loop.call_soon_threadsafe(event.set)

    return set_event
