"""The connections from one process to one peer, and the rule for when they have failed.

A ping waits behind payload, so only connections without payload are judged by pings. A transfer has
failed when no payload has moved to or from its peer for the keepalive and the peer does not answer
pings, or after four keepalives. (The simulator has no queues, and fails a transfer after one
keepalive.) The time in which a path to the peer is sought, or its relay is away, does not count.
The keepalive is that of the route, which grows with its delay (`cluster.net.keepalive`).
"""

import asyncio
import logging
import math
from collections.abc import Coroutine

import grpc
from grpc import aio

from gossamer.cluster.net.certs import Credentials, label_of
from gossamer.cluster.net.channels import open_channel
from gossamer.cluster.net.keepalive import CONNECT_KEEPALIVES, STALL_KEEPALIVES, Keepalive
from gossamer.cluster.net.validity import expired, host_name
from gossamer.cluster.relay.dialer import Target
from gossamer.cluster.relay.protocol import Server
from gossamer.cluster.relay.tunnels import Detour, PathKind, Tunnels, worst_path
from gossamer.cluster.transport.blocks import Grant
from gossamer.cluster.transport.growth import PushThreshold
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import Meter
from gossamer.cluster.transport.wire import CHUNK_BYTES_MAX, HEADER_BYTES_MAX, NO_PROCESS_ID
from gossamer.core.throughput import Throughput

_log = logging.getLogger(__name__)

FRAME_BYTES_MAX = CHUNK_BYTES_MAX + HEADER_BYTES_MAX
EAGER_BYTES_MAX = 4 << 20
"""Bytes that a peer may be sent before it has confirmed room, all messages together."""


class Route:
    """The connections to one peer: one for payload, and one for small control messages.

    Args:
        tunnels: lead to a peer that cannot be dialled; None: nothing does.

    Attributes:
        name: the name in the peer's certificate.
        label: that name in messages, such as "syncer 0".
        address: the peer's; None: not known yet.
        ranks_path: the worst path by which other ranks of this site reach it.
        edition: the version of the peer's certificate; those before it are revoked.
        process_id: the peer's, as far as it is known.
        eager_bytes: the bytes that may still be sent to the peer in chunks before it asks for them.
        grant: that process's newest permission to push; None before its first.
        early_bytes: the bytes of the grant's room that are in use.
        bytes_under_way: the bytes in flight that keep the path from the peer full, as it has
            measured.
        chunks_until: the time until which large payloads go in chunks, as one could not be pushed.
        chunk_bytes: a size of chunks that the last payload has shown to fit, until the next begins.
        threshold: decides which payloads are large.
        turn: held by the message whose payload is being written, so that one comes after the other.
        slots: limit the messages in flight, by whether they are control messages.
        sent, received: payload that the peer has confirmed, and that has come from it.
        achieved: the rate of the payload from it.
    """

    def __init__(
        self,
        worker: int,
        name: str,
        credentials: Credentials | None,
        limits: Limits,
        tunnels: Tunnels | None = None,
    ) -> None:
        self.worker = worker
        self.name = name
        self.label = label_of(name)
        self._credentials = credentials
        self.keepalive = Keepalive(limits.keepalive)
        self.address: str | None = None
        self.ranks_path: PathKind = "direct"
        self.edition = 0
        self.process_id = NO_PROCESS_ID
        self.eager_bytes = EAGER_BYTES_MAX
        self.chunks_until = 0.0
        self.grant: Grant | None = None
        self.early_bytes = 0
        self.bytes_under_way = 0
        self.chunk_bytes = 0.0
        self.threshold = PushThreshold()
        self.logged_factor: float | None = None  # of `threshold`, so that only changes are logged
        self.turn = asyncio.Lock()
        self.slots = {kind: asyncio.Semaphore(limits.streams_max) for kind in (False, True)}
        self._connects_since = -math.inf  # the control connection, for the first time
        self.sent = Meter()
        self.received = Meter()
        self.achieved = Throughput()
        self._channels: dict[bool, aio.Channel] = {}
        self._tunnels = tunnels
        self._detour: Detour | None = None
        self._was_dialled = False  # then it fails as it would without tunnels
        self._sought_at = -math.inf

    @property
    def path(self) -> PathKind:
        """Return how the peer is reached; the worst way, if its ports or the ranks differ."""
        own = "direct" if self._tunnels is None else self._tunnels.kind_of(self.name)
        if own == "relayed" and self._was_dialled and not self.has_detour:
            own = "direct"  # the relay led to an earlier process, and this one has needed no search
        return worst_path([own, self.ranks_path])

    @property
    def has_intermediary(self) -> bool:
        """Return whether the path needs a relay or an `ssh`, which may fail without the peer."""
        uses_ssh = self._tunnels is not None and self._tunnels.uses_ssh
        return self.path == "relayed" or (uses_ssh and self.path == "tunnel")

    @property
    def server(self) -> Server:
        """Return the peer's gRPC server."""
        return Server(address=self.address or "", tls_name=host_name(self.name, self.edition))

    def forget_process(self) -> None:
        """Note that another process may answer at the peer's address from now on."""
        self.process_id = NO_PROCESS_ID
        self.grant = None

    def channel(self, control: bool) -> aio.Channel | None:
        """Return an open or opening connection; None if no address is known."""
        if self.address is None:
            return None
        if self._tunnels is not None and self._detour is None:
            target = Target.of_server(self.server)
            self._detour = Detour(self._tunnels, target, self._is_ready, self._leave_channels)
        detour = None
        if self._detour is not None:
            detour = self._detour.address if control else self._detour.bulk_address
        if control not in self._channels:
            if control:
                self._connects_since = asyncio.get_running_loop().time()
            kind = "control" if control else "payload"
            way = "tunnel" if detour else "direct"
            _log.debug("%s channel to %s at %s: %s", kind, self.name, self.address, way)
            self._channels[control] = open_channel(
                detour or self.address,
                host_name(self.name, self.edition),
                self._credentials,
                self.keepalive,
                largest_bytes=FRAME_BYTES_MAX,
                carries_payload=not control,
            )
        if self._detour is not None and detour is None and not self._is_ready():
            self._detour.seek()
        return self._channels[control]

    def _is_ready(self) -> bool:
        """Return whether any channel is connected."""
        ready = grpc.ChannelConnectivity.READY
        is_ready = any(channel.get_state() is ready for channel in self._channels.values())
        self._was_dialled |= is_ready and not self.has_detour
        return is_ready

    @property
    def has_detour(self) -> bool:
        """Return whether new channels go through a tunnel."""
        return self._detour is not None and self._detour.address is not None

    @property
    def may_be_stranger(self) -> bool:
        """Return whether somebody else may answer at the peer's address, if that is private."""
        return not self.has_detour and self._is_sought()

    def _is_sought(self) -> bool:
        """Return whether there is no connection only because a path or a relay is waited for."""
        if self._detour is None or self._detour.failure is not None or self.own_expiry():
            return False
        if not self.has_detour:
            return not self._is_ready() and not self._was_dialled
        control = self.channel(True)
        assert control is not None
        return control.get_state(try_to_connect=True) is not grpc.ChannelConnectivity.READY

    def is_restored_soon(self) -> bool:
        """Return whether a path to the peer is waited for, or was within the keepalive."""
        return asyncio.get_running_loop().time() - self._restored_at < self.keepalive.seconds

    @property
    def _restored_at(self) -> float:
        if self._is_sought():
            self.channel(True)  # which begins the next search
            self._sought_at = asyncio.get_running_loop().time()
        return max(self._sought_at, -math.inf if self._detour is None else self._detour.opened_at)

    def is_connected(self) -> bool:
        """Return whether the worker is connected, or has no known address; ask for a connection."""
        return self.address is None or self.answers() or self.is_moving()

    def answers(self) -> bool:
        """Return whether the peer answers pings on the control connection; ask for a connection.

        Until the first attempt to connect has ended, it is assumed to.
        """
        channel = self.channel(True)
        if channel is None:
            return False
        state = channel.get_state(try_to_connect=True)
        connecting_s = asyncio.get_running_loop().time() - self._connects_since
        if connecting_s < CONNECT_KEEPALIVES * self.keepalive.seconds:
            return state is not grpc.ChannelConnectivity.TRANSIENT_FAILURE
        return state is grpc.ChannelConnectivity.READY

    def is_moving(self, since: float = -math.inf) -> bool:
        """Return whether payload has moved to or from the peer within the keepalive.

        Args:
            since: a time at which a transfer has begun or moved, which counts too.
        """
        return self._still_s(since) < self.keepalive.seconds

    def is_slow(self, since: float) -> bool:
        """Return whether the link is only slow, although a transfer has stalled since `since`.

        The transfer may wait behind other payload. Or a packet was lost where the queue is deep,
        and takes several round trips to be replaced, while pings still get through.
        """
        may_recover = self._still_s(since) < STALL_KEEPALIVES * self.keepalive.seconds
        return self.is_moving(since) or (may_recover and self.answers())

    def _still_s(self, since: float) -> float:
        moved_at = max(since, self.sent.moved_at, self.received.moved_at, self._restored_at)
        return asyncio.get_running_loop().time() - moved_at

    def own_expiry(self) -> str | None:
        """Return the expiry that keeps this process from connecting; None if there is none."""
        return None if self._credentials is None else expired(self._credentials.ends)

    def why_unreached(self) -> str | None:
        """Return what is known to keep this process from connecting; None if nothing is."""
        return self.own_expiry() or (None if self._detour is None else self._detour.failure)

    def close(self) -> Coroutine[None, None, None]:
        """Detach the connections now, and return a coroutine that closes them and their streams."""
        detour, self._detour = self._detour, None
        self._was_dialled = False
        return _close(self._detach(), detour)

    def _leave_channels(self) -> Coroutine[None, None, None]:
        return _close(self._detach(), None)

    def _detach(self) -> list[aio.Channel]:
        channels = list(self._channels.values())
        self._channels = {}
        return channels


async def _close(channels: list[aio.Channel], detour: Detour | None) -> None:
    for channel in channels:
        await channel.close()
    if detour is not None:
        await detour.close()
