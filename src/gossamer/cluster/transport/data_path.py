"""The data path as the event loop sees it: payloads that depart, and payloads that arrive.

gRPC's Python layer copies each byte several times, in the event loop. So the bytes of a large
payload go from memory to memory in threads, to a second port of the receiver. Where that port
cannot be reached, even by a tunnel, the message is sent again in chunks, and so are the next ones
to that peer.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor

from gossamer.cluster.net.addresses import reachable, split_address, with_port_of
from gossamer.cluster.outcome import is_launched
from gossamer.cluster.transport.arrivals import Destination, Progress
from gossamer.cluster.transport.blocks import ROOM_BYTES, DataPort, Grant, Manifest, new_token
from gossamer.cluster.transport.ends import LOOPBACK, DataEnds, memory_of
from gossamer.cluster.transport.growth import FACTOR
from gossamer.cluster.transport.pool import OnPushed
from gossamer.cluster.transport.pusher import Cut, cuts_of
from gossamer.cluster.transport.route import Route
from gossamer.cluster.transport.stream import Waiting
from gossamer.cluster.transport.wire import (
    EAGER_BYTES,
    Header,
    Reason,
    Refused,
    new_payload,
)
from gossamer.notices import notify
from gossamer.training.sharding import Placement

_log = logging.getLogger(__name__)

_RETRY_S = 600.0  # after which a data port that was out of reach is tried again
_FURTHER_MAX = 512  # connections beyond the first of each peer, which the peers share evenly
_AHEAD_SHARE = 0.25  # of the bytes under way: two round trips, after which the "go" has come


@dataclass(frozen=True)
class Departure:
    """A payload that is being pushed, by one process or by the ranks of a site.

    Args:
        release: pushes what has waited for the receiver's "go".
        end: pushes no more; it is told whether there was a "go".
        is_delayed: returns whether the ranks are still busy with other work.
    """

    release: Callable[[], None]
    end: Callable[[bool], None]
    is_delayed: Callable[[], bool] = lambda: False


@dataclass(eq=False)
class Arrival:
    """A payload that is being filled, by one process or by the ranks of a site.

    Args:
        cancel: takes no more of it.

    Attributes:
        latest: its state, and the time of that.
        over: done when no more blocks are awaited.
    """

    token: bytes
    cancel: Callable[[], None]
    latest: tuple[Progress, float] = (Progress(), 0.0)
    over: asyncio.Future[None] = field(default_factory=asyncio.Future)

    def report(self, progress: Progress, at: float | None = None) -> None:
        """Note its state, in any thread. Only the end wakes the event loop."""
        self.latest = progress, at or time.monotonic()
        if progress.is_over:
            call_in(self.over.get_loop(), self.over.set_result, None)


class DataPath:
    """The data path of a worker that is one process. For the event loop's thread.

    Args:
        label: its name in messages.
        advertise: where peers connect to its gRPC server; None: at `address`.

    Attributes:
        address: where its gRPC server listens, once it does.
    """

    def __init__(self, label: str, ends: DataEnds, advertise: str | None) -> None:
        self.address = ""
        self.ends = ends
        self._label = label
        self._advertise = advertise
        self._has_warned = False
        self._number: int | None = None  # of the data port, if the user has chosen it
        self._behind: str | None = None  # the gRPC server, if peers connect to no other port
        self._senders: set[int] = set()  # that have a grant; only counted

    async def start(self, address: str, data_port: int | None) -> None:
        """Note where the gRPC server listens, and take a chosen port. Raises `ConfigError`."""
        self.address = address
        self._advertise = with_port_of(address, self._advertise)
        host, own_port = split_address(address)
        if data_port == own_port:
            self._behind = self._advertise or reachable(address)
        elif data_port is not None:
            self._number = data_port
            self.ends.reserve_port(host, data_port)

    def limit_rate(self, rate: float) -> None:
        """Change the limit of the link, in bytes per second each way."""
        self.ends.up.rate = rate
        self.ends.down.rate = rate

    async def close(self) -> None:
        """End all connections and threads."""
        if self.ends.is_open:
            await asyncio.to_thread(self.ends.close)

    # -------------------------------------------------------------------------------------- sending

    def pushes(self, header: Header, route: Route) -> bool:
        """Return whether a message's payload is to be pushed, and not sent in chunks."""
        now = asyncio.get_running_loop().time()
        is_direct = all(each.is_tcp for each in self.ends.connections(route.name))
        is_clear = is_direct and not route.keepalive.has_full_queue
        factor = route.threshold.factor(now, is_clear=is_clear)
        if now < route.chunks_until:
            factor = math.inf
        if factor != route.logged_factor:
            route.logged_factor = factor
            most = factor * self.ends.limits.chunked_max
            _log.debug("%s gets up to %.0f bytes in chunks; more is pushed", route.name, most)
        return factor < math.inf and self._is_large(header, factor)

    def _is_large(self, header: Header, factor: float = 1) -> bool:
        return header.num_bytes > factor * self.ends.limits.chunked_max and not header.goes_first

    def _searches(self, num_bytes: int, route: Route) -> bool:
        """Return whether a pushed payload takes part in the search for its path's connections."""
        now = asyncio.get_running_loop().time()
        is_huge = num_bytes > FACTOR * self.ends.limits.chunked_max
        return is_huge or not route.threshold.is_thin(now)

    def manifest(self, header: Header, payload: Tensor, route: Route) -> Manifest:
        """Return the manifest of a payload in host memory, with a new token."""
        token = new_token(header)
        return Manifest(token, 1, (payload.numel(),), (0,), self.bytes_under_way(route))

    def bytes_under_way(self, route: Route) -> int:
        """Return how many bytes to a peer have to be announced, to keep a long path full."""
        path = self.ends.path(route.name)
        return 0 if path is None else path.bytes_under_way

    def bytes_before_go(self, route: Route) -> int:
        """Return how much of a peer's grant to use: what is pushed early is copied once more."""
        return max(int(_AHEAD_SHARE * self.bytes_under_way(route)), EAGER_BYTES)

    def push(
        self, token: bytes, payload: Tensor, route: Route, share: float, report: OnPushed
    ) -> Departure:
        """Begin to push a payload by the route's grant; see `Pusher.start`.

        Args:
            report: called later, in the event loop.
        """
        grant = route.grant
        assert grant is not None
        report = partial(call_in, asyncio.get_running_loop(), report)
        memory = memory_of(payload)
        cuts = [Cut(0, 0, 0, len(memory))]
        if len(grant.ports) > 1:
            whole = Placement.of([payload.numel()], [0])
            cuts = cuts_of(whole, whole.for_ranks(1, len(grant.ports)), 0, payload.itemsize)
        try:
            pusher = self.ends.pusher()
            pusher.start(
                token,
                memory,
                cuts,
                server=route.server,
                grant=grant,
                share=share,
                report=report,
                searches=self._searches(len(memory), route),
            )
        except OSError as error:
            report(Refused(Reason.UNREACHABLE, str(error)))
            return Departure(lambda: None, lambda _: None)
        return Departure(
            partial(pusher.release, token), lambda had_go: pusher.end(token, was_admitted=had_go)
        )

    def note_delivered(self, num_bytes: int, route: Route) -> None:
        """Note that a pushed payload has been accepted, and so may have measured its path."""
        path = self.ends.path(route.name)
        if path is not None and self._searches(num_bytes, route):
            now = asyncio.get_running_loop().time()
            route.threshold.note_path(path, self.ends.pusher().rate(), now)

    def fall_back(self, route: Route, why: Refused) -> None:
        """Send a peer's payloads in chunks for a while, as they cannot be pushed."""
        route.chunks_until = asyncio.get_running_loop().time() + _RETRY_S
        _log.info("%s gets chunks for %g s: %s", route.name, _RETRY_S, why)
        if why.reason is not Reason.ONE_PORT:
            self._warn_once(self._fallback_warning(route, str(why)))

    def _fallback_warning(self, route: Route, why: str) -> str:
        remedy = "open a second port there and name it with --data-port (data_port of gm.join)"
        if is_launched():
            remedy = "let the hosts reach each other on all TCP ports"
        return (
            f"{self._label} cannot reach the data port of {route.label} ({why}). "
            f"Large payloads go through the port that it listens at instead, which takes more CPU "
            f"time; on links above about 500 Mbit/s, {remedy}"
        )

    def _warn_once(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            notify("data_port_unreachable", message)

    # ------------------------------------------------------------------------------------ receiving

    def note_chunks(self, header: Header, sender: str) -> None:
        """Note that a payload arrives in chunks."""

    async def grant(self, route: Route, waiting: Waiting) -> Grant:
        """Return a peer's permission to push, with its share of the room. Raises `Refused`."""
        if self.ends.tunnels is None and self._number is None:
            if self._behind is not None:
                raise Refused(Reason.ONE_PORT, "it has been given one port")
            if split_address(self._advertise or self.address)[1] != split_address(self.address)[1]:
                raise Refused(Reason.UNREACHABLE, f"only {self._advertise} is forwarded to it")
        ports = await self._open_ports(route, waiting)
        self._senders.add(route.worker)
        count = len(self._senders)
        return Grant(ports, ROOM_BYTES // count, 1 + _FURTHER_MAX // count)

    async def _open_ports(self, route: Route, waiting: Waiting) -> tuple[DataPort, ...]:
        host, public_host = self._hosts()
        try:
            host = LOOPBACK if self._behind else host
            return (self.ends.open_port(host, public_host, self._behind),)
        except OSError as error:
            raise Refused(Reason.UNREACHABLE, f"it cannot be opened: {error}") from None

    def _hosts(self) -> tuple[str, str]:
        """Return the host that this process listens at, and the one that peers connect to."""
        public = self._advertise or reachable(self.address)
        return split_address(self.address)[0], split_address(public)[0]

    async def expect(
        self, header: Header, manifest: Manifest, route: Route, waiting: Waiting
    ) -> tuple[Tensor, Arrival]:
        """Allocate a payload, and have its blocks written to it. Raises `Refused`."""
        payload = new_payload(header)
        sender, edition = self._certificate_of(route)
        key = sender, manifest.token
        arrival = Arrival(manifest.token, partial(self.ends.arrivals.cancel, key))
        dtype = header.dtype if header.traffic.is_checked else None
        destination = Destination(memory_of(payload), dtype, edition, arrival.report)
        self.ends.arrivals.expect(key, destination)
        return payload, arrival

    def _certificate_of(self, route: Route) -> tuple[str | None, int]:
        """Return the name and the lowest edition by which a peer may push."""
        return (None, 0) if self.ends.credentials is None else (route.name, route.edition)


def call_in(loop: asyncio.AbstractEventLoop, function: Callable[..., None], *args: Any) -> None:
    """Have the event loop call a function, from any thread."""
    with contextlib.suppress(RuntimeError):  # the loop has ended, and nobody waits
        loop.call_soon_threadsafe(function, *args)
