"""The connections from one process to one peer, and the rule for when they have failed.

A ping waits behind payload, so only connections without payload are judged by pings. A transfer has
failed when no payload has moved to or from its peer for the keepalive and the peer does not answer
pings, or after four keepalives. (The simulator has no queues, and fails a transfer after one
keepalive.)
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Literal

import grpc
from grpc import aio

from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.channels import CONNECT_KEEPALIVES, STALL_KEEPALIVES, open_channel
from gossamer.cluster.net.expiry import expired
from gossamer.cluster.net.revocations import host_name
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import Meter
from gossamer.cluster.transport.throughput import Throughput
from gossamer.cluster.transport.wire import CHUNK_BYTES_MAX, HEADER_BYTES_MAX, NO_PROCESS_ID

FRAME_BYTES_MAX = CHUNK_BYTES_MAX + HEADER_BYTES_MAX
EAGER_BYTES_MAX = 4 << 20
"""Bytes that a peer may be sent before it has confirmed room, all messages together."""


class Route:
    """The connections to one peer: one for payload, and one for small control messages.

    Attributes:
        name: in the peer's certificate.
        address: the peer's; None: not known yet.
        path: how the peer is reached: by TCP, in a gRPC stream to one of the two, or by a relay.
        edition: of the peer's certificate; those before it are revoked.
        process_id: the peer's, as far as it is known.
        eager_bytes: that may still be sent to the peer before it asks for them.
        chunks_until: the time until which large payloads go in chunks, as it could not fetch one.
        turn: held by the message whose payload is being written, so that one comes after the other.
        slots: limit the messages in flight, by whether they are control messages.
        sent, received: payload that the peer has confirmed, and that has come from it.
        achieved: the rate of the payload from it.
    """

    def __init__(
        self, worker: int, name: str, credentials: Credentials | None, limits: Limits
    ) -> None:
        self.worker = worker
        self.name = name
        self._credentials = credentials
        self._limits = limits
        self.address: str | None = None
        self.path: Literal["direct", "tunnel", "relayed"] = "direct"
        self.edition = 0
        self.process_id = NO_PROCESS_ID
        self.eager_bytes = EAGER_BYTES_MAX
        self.chunks_until = 0.0
        self.turn = asyncio.Lock()
        self.slots = {kind: asyncio.Semaphore(limits.streams_max) for kind in (False, True)}
        self._connects_until = 0.0  # the control connection, for the first time
        self.sent = Meter()
        self.received = Meter()
        self.achieved = Throughput()
        self._channels: dict[bool, aio.Channel] = {}

    def channel(self, control: bool) -> aio.Channel | None:
        """Return an open or opening connection; None if no address is known."""
        if self.address is None:
            return None
        if control not in self._channels:
            if control:
                connect_s = CONNECT_KEEPALIVES * self._limits.keepalive
                self._connects_until = asyncio.get_running_loop().time() + connect_s
            self._channels[control] = open_channel(
                self.address,
                host_name(self.name, self.edition),
                self._credentials,
                self._limits.keepalive,
                largest_bytes=FRAME_BYTES_MAX,
                carries_payload=not control,
            )
        return self._channels[control]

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
        if asyncio.get_running_loop().time() < self._connects_until:
            return state is not grpc.ChannelConnectivity.TRANSIENT_FAILURE
        return state is grpc.ChannelConnectivity.READY

    def is_moving(self) -> bool:
        """Return whether payload has moved to or from the peer within the keepalive."""
        return asyncio.get_running_loop().time() - self._moved_at < self._limits.keepalive

    def is_slow(self, since: float) -> bool:
        """Return whether the link is only slow, although a transfer has stalled since `since`.

        The transfer may wait behind other payload. Or a packet was lost where the queue is deep,
        and takes several round trips to be replaced, while pings still get through.
        """
        still_s = asyncio.get_running_loop().time() - max(since, self._moved_at)
        may_recover = still_s < STALL_KEEPALIVES * self._limits.keepalive
        return self.is_moving() or (may_recover and self.answers())

    @property
    def _moved_at(self) -> float:
        return max(self.sent.moved_at, self.received.moved_at)

    def own_expiry(self) -> str | None:
        """Return the expiry that keeps this process from connecting; None if there is none."""
        return None if self._credentials is None else expired(self._credentials.ends)

    def close(self) -> Coroutine[None, None, None]:
        """Detach the connections now, and return a coroutine that closes them and their streams."""
        channels = list(self._channels.values())
        self._channels = {}
        return _close(channels)


async def _close(channels: list[aio.Channel]) -> None:
    for channel in channels:
        await channel.close()
