"""The inbound side of a process's tunnels: it offers its ports, and answers calls for them."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

from grpc import StatusCode, aio
from pydantic import ValidationError

from gossamer.cluster.net.channels import cancellable
from gossamer.cluster.net.keepalive import CONNECT_KEEPALIVES, grown
from gossamer.cluster.relay.pipes import CalledPipe, ServedPipe, SocketPipe, Tasks, splice
from gossamer.cluster.relay.protocol import (
    RELAY,
    TUNNEL,
    Call,
    Context,
    MemberPort,
    Notice,
    Server,
    TunnelSettings,
    packed,
    request_of,
)

_PAUSE_S = 0.05
_PAUSE_MAX_S = 0.5


class PortListener:
    """Keeps a process's ports known to all relays of its run.

    Args:
        tunnels: keeps the tasks that copy for open tunnels.
        on_relays: called when the run has other relays than before.

    Attributes:
        relays: all of them, the preferred ones first.
    """

    def __init__(
        self, settings: TunnelSettings, tunnels: Tasks, on_relays: Callable[[], None]
    ) -> None:
        self._settings = settings
        self._tunnels = tunnels
        self._on_relays = on_relays
        self._tasks = Tasks()
        self._local: dict[MemberPort, str] = {}  # where this process dials each port
        self._offered: list[MemberPort] = []
        self._streams: dict[tuple[Server, MemberPort], asyncio.Task[None]] = {}
        self._channels: dict[Server, aio.Channel] = {}
        self.relays: tuple[Server, ...] = (settings.first_relay,)

    def offer(self, port: MemberPort, local: str) -> None:
        """Answer calls for a port of this process, which it dials itself at `local`."""
        if port not in self._offered:
            self._local[port] = local
            self._offered.append(port)
            self._update_streams()

    def forward(self, port: MemberPort, local: str) -> None:
        """Let tunnels to this process's server lead to a port of another rank of its site."""
        self._local.setdefault(port, local)

    def channel(self, relay: Server) -> aio.Channel:
        """Return the connection to a relay that carries no payload."""
        if relay not in self._channels:
            self._channels[relay] = self._settings.channel_to(relay, carries_payload=False)
        return self._channels[relay]

    async def connect(self, _: Any, context: Context) -> None:
        """Handle a tunnel that a peer opens to this process's server."""
        port = await request_of(await context.read(), MemberPort, context)
        port = self._as_offered(port)
        if port not in self._local:
            await context.abort(
                StatusCode.NOT_FOUND, f"{port.address!r} is not a port of this site"
            )
        try:
            local = await SocketPipe.to(self._local[port])
        except OSError as error:
            await context.abort(StatusCode.NOT_FOUND, f"{port.address}: {error.strerror or error}")
        pipe = ServedPipe(context)
        try:
            await pipe.write(b"")
        except BaseException:
            await local.close()
            raise
        await splice(pipe, local)

    async def close(self) -> None:
        """Answer no more calls."""
        self._offered.clear()
        await self._tasks.close()
        for channel in self._channels.values():
            await channel.close()

    def _as_offered(self, port: MemberPort) -> MemberPort:
        """Return a port under its own address; users may name a relay's server in any way."""
        if port.owner != self._settings.relay_name or port.port_id:
            return port
        own = (each for each in self._offered if each.owner == port.owner and not each.port_id)
        return next(own, port)

    def _update_streams(self) -> None:
        wanted = [(relay, port) for relay in self.relays for port in self._offered]
        for key in [key for key in self._streams if key not in wanted]:
            self._streams.pop(key).cancel()
        for key in wanted:
            if key not in self._streams:
                self._streams[key] = self._tasks.start(self._listen(*key))

    async def _listen(self, relay: Server, port: MemberPort) -> None:
        """Follow a relay's notices for a port, for ever. Those who call it report failures."""
        pause_s = _PAUSE_S
        while True:
            method: Any = self.channel(relay).unary_stream(f"/{RELAY}/Listen")
            stream = method(packed(port), wait_for_ready=True)
            try:
                with contextlib.suppress(aio.AioRpcError, ValidationError), cancellable():
                    async for frame in stream:
                        self._note(Notice.model_validate_json(frame), relay, port)
                        pause_s = _PAUSE_S
            finally:
                stream.cancel()
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_MAX_S, self._settings.keepalive_s / 4)

    def _note(self, notice: Notice, relay: Server, port: MemberPort) -> None:
        for call in notice.calls:
            self._tasks.start(self._answer(call, relay, port))
        if relay == self.relays[-1] and notice.relays != self.relays[:-1]:
            self.relays = (*notice.relays, relay)
            self._update_streams()
            self._on_relays()

    async def _answer(self, call: Call, relay: Server, port: MemberPort) -> None:
        """Open the other half of a tunnel. If that fails, the caller tries another path."""
        timeout_s = CONNECT_KEEPALIVES * grown(self._settings.keepalive_s)
        try:
            async with asyncio.timeout(timeout_s):
                await self._accept(call, relay, port)
        except OSError:
            if call.at is not None:
                decline: Any = self.channel(relay).unary_unary(f"/{RELAY}/Decline")
                with contextlib.suppress(aio.AioRpcError):
                    await decline(packed(call), timeout=timeout_s)

    async def _accept(self, call: Call, relay: Server, port: MemberPort) -> None:
        method = f"/{RELAY if call.at is None else TUNNEL}/Accept"
        server = call.at or self._settings.entrance(relay, is_bulk=call.is_bulk)
        pipe = await CalledPipe.to(server, method, call, self._settings)
        try:
            local = await SocketPipe.to(self._local[port])
        except BaseException:
            await pipe.close()
            raise
        self._tunnels.start(splice(pipe, local))
