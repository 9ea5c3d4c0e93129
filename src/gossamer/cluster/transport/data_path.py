"""The data path as a message's stream sees it: a large payload is lent, and then fetched.

gRPC's Python layer copies each byte several times, in the event loop. So the stream of a large
payload carries only a manifest (`pieces`), and the bytes go from memory to memory in threads, over
a second port (`lender`, `fetcher`). Where that port cannot be reached, even by a tunnel, the
message is sent again in chunks, and so are the next ones to that peer.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from torch import Tensor

from gossamer.cluster.net.addresses import is_loopback, reachable, split_address
from gossamer.cluster.transport.ends import DataEnds, memory_of, ranges_of
from gossamer.cluster.transport.fetcher import Fetch
from gossamer.cluster.transport.growth import PathState
from gossamer.cluster.transport.lending import advice_for
from gossamer.cluster.transport.pieces import DataPort, Manifest
from gossamer.cluster.transport.route import Route
from gossamer.cluster.transport.wire import ID_BYTES, Advice, Header, Reason, Refused, new_payload
from gossamer.sharding import Placement

_log = logging.getLogger(__name__)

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


class Fetching(Protocol):
    """The state of a fetch, by one process or by the ranks of a site; see `Fetch`."""

    moved_bytes: int
    error: Refused | None

    def cancel(self) -> None:
        """Fetch no more of it."""


@dataclass(eq=False)
class Arrival:
    """A payload that is being fetched.

    Args:
        payload: which is being filled.
        is_over: set when it is complete or has failed.
        is_outdated: returns whether the state is old, because the ranks are busy with other work.
        lasted_s: returns how long the ranks have fetched, as their end may be learnt much later.
    """

    manifest: Manifest
    payload: Tensor
    fetch: Fetching
    is_over: asyncio.Event
    is_outdated: Callable[[], bool] = lambda: False
    lasted_s: Callable[[], float] | None = None
    _began_at: float = field(default_factory=time.monotonic)

    def period(self) -> tuple[float, float]:
        """Return from when to when the bytes that are counted so far were under way."""
        until = time.monotonic() if self.lasted_s is None else self._began_at + self.lasted_s()
        return self._began_at, until


class DataPath:
    """The data path of a worker that is one process. For the event loop's thread.

    Args:
        worker: its peer id.
        advertise: where peers connect to its gRPC server; None: at `address`.
        warn: tells the user.

    Attributes:
        address: where its gRPC server listens, once it does.
    """

    def __init__(
        self, worker: int, ends: DataEnds, advertise: str | None, warn: Callable[[str], object]
    ) -> None:
        self.address = ""
        self.ends = ends
        self._worker = worker
        self._advertise = advertise
        self._warn = warn
        self._has_warned = False

    # -------------------------------------------------------------------------------------- sending

    def lends(self, header: Header, route: Route) -> bool:
        """Return whether a message's payload is to be lent, and not sent in chunks."""
        now = asyncio.get_running_loop().time()
        factor = math.inf if now < route.chunks_until else route.lending.factor(now)
        if factor != route.logged_factor:
            route.logged_factor = factor
            most = factor * self.ends.limits.chunked_max
            _log.debug("%s gets up to %.0f bytes in chunks, and fetches more", route.name, most)
        if (
            now < route.chunks_until
            or not self._is_large(header, factor)
            or self.ends.number == split_address(self.address)[1]
        ):
            return False
        try:
            self._open_port()
        except Refused as refused:
            self.fall_back(route, str(refused))
            return False
        return True

    def _is_large(self, header: Header, factor: float = 1) -> bool:
        return header.num_bytes > factor * self.ends.limits.chunked_max and not header.goes_first

    async def lend(self, payload: Tensor, route: Route, waiting: Waiting) -> Loan:
        """Lend a payload in host memory to a peer. Raises `Refused`."""
        manifest = Manifest(os.urandom(ID_BYTES), (self._open_port(),), (payload.numel(),), (0,))
        lender = self.ends.lender
        loan = Loan(manifest, partial(lender.end, manifest.token))
        on_read = _setter(loan.is_read)
        lender.lend(manifest.token, memory_of(payload), route.name, route.edition, on_read)
        return loan

    def _open_port(self) -> DataPort:
        port = split_address(self.address)[1]
        is_forwarded = self._advertise is not None and split_address(self._advertise)[1] != port
        if is_forwarded and self.ends.tunnels is None:
            raise Refused(Reason.UNREACHABLE, f"only {self._advertise} is forwarded to it")
        try:
            return self.ends.open_port(*self._hosts())
        except OSError as error:
            raise Refused(Reason.UNREACHABLE, f"it cannot be opened: {error}") from None

    def _hosts(self) -> tuple[str, str]:
        """Return the host that this process listens at, and the one that peers connect to."""
        public = self._advertise or reachable(self.address)
        return split_address(self.address)[0], split_address(public)[0]

    def fall_back(self, route: Route, why: str) -> None:
        """Send a peer's payloads in chunks for a while, as it cannot fetch them."""
        route.chunks_until = asyncio.get_running_loop().time() + _RETRY_S
        _log.info("%s cannot fetch, and gets chunks for %g s: %s", route.name, _RETRY_S, why)
        self._warn_once(self._fallback_warning(route, why))

    def _fallback_warning(self, route: Route, why: str) -> str:
        return (
            f"worker {route.worker} cannot reach the data port of worker {self._worker} ({why}). "
            f"Large payloads go through the port that it listens at instead, which takes more CPU "
            f"time; on links above about 1 Gbit/s, let peers connect to any port of this machine"
        )

    def _warn_once(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._warn(message)

    # ------------------------------------------------------------------------------------ receiving

    def advice(self, header: Header, route: Route) -> Advice:
        """Return what to tell the sender of a message that has been accepted."""
        path = self._path(route) if header.is_lent else None
        return Advice.NONE if path is None else advice_for(path, self.ends.fetcher().rate())

    def bytes_under_way(self, route: Route) -> int:
        """Return how many bytes from a peer have to be announced, to keep a long path full."""
        path = self._path(route)
        return 0 if path is None else path.bytes_under_way

    def _path(self, route: Route) -> PathState | None:
        return self.ends.path(route.server.tls_name)

    def note_chunks(self, header: Header) -> None:
        """Note that a payload arrives in chunks."""

    async def fetch(
        self, header: Header, manifest: Manifest, route: Route, waiting: Waiting
    ) -> Arrival:
        """Allocate a payload, and begin to fetch it. Raises `Refused`."""
        self._check_addresses(manifest)
        try:
            self.ends.fetcher()
        except OSError as error:
            raise Refused(Reason.UNREACHABLE, f"TLS cannot be set up: {error}") from None
        payload = new_payload(header)
        is_over = asyncio.Event()
        dtype = header.dtype if header.traffic.is_checked else None
        fetch = Fetch(manifest.token, memory_of(payload), dtype, _setter(is_over))
        ranges = ranges_of(manifest, header.dtype.itemsize, Placement.of([payload.numel()], [0]), 0)
        self.ends.start(fetch, ranges, route.server)
        return Arrival(manifest, payload, fetch, is_over)

    def _check_addresses(self, manifest: Manifest) -> None:
        for port in manifest.ports:
            if self.ends.credentials is None and not is_loopback(split_address(port.address)[0]):
                why = f"{port.address}: without certificates nothing is sent over a network"
                raise Refused(Reason.UNREACHABLE, why)

    async def close(self) -> None:
        """End all connections and threads."""
        if self.ends.is_open:
            await asyncio.to_thread(self.ends.close)


def _setter(event: asyncio.Event) -> Callable[[], None]:
    """Return a function that sets `event` from any thread."""
    loop = asyncio.get_running_loop()

    def set_event() -> None:
        with contextlib.suppress(RuntimeError):  # the loop has ended, and nobody waits
            loop.call_soon_threadsafe(event.set)

    return set_event
