"""A detour for gRPC channels, which dial by themselves: local ports that lead to a peer's."""

import asyncio
import math
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from gossamer.cluster.net.addresses import join_address
from gossamer.cluster.relay.dialer import DIRECT, Target
from gossamer.cluster.relay.pipes import Tasks
from gossamer.cluster.relay.protocol import NoPath, ServerAway
from gossamer.cluster.relay.tunnels import Tunnels

_HEAD_START_S = 0.25  # in which a near peer is connected, so that nothing is sought


def _local_port() -> socket.socket:
    server = socket.create_server(("127.0.0.1", 0))
    server.setblocking(False)
    return server


@dataclass(eq=False)
class Detour:
    """The search for another path to a peer's gRPC server, and the local ports for that path.

    Args:
        is_connected: returns whether a direct channel is connected after all.
        on_open: called when `address` has been set; what it returns is awaited.

    Attributes:
        address: the local port's, for the control channel; None while that dials the peer.
        bulk_address: likewise, for the channel of payloads.
        failure: why the last search has found no path, unless it has only missed a relay.
        opened_at: the time at which a path was last found or opened.
    """

    tunnels: Tunnels
    target: Target
    is_connected: Callable[[], bool]
    on_open: Callable[[], Awaitable[None]]
    address: str | None = None
    bulk_address: str | None = None
    failure: str | None = None
    opened_at: float = -math.inf
    _tasks: Tasks = field(default_factory=Tasks)
    _task: asyncio.Task[None] | None = None

    def seek(self) -> None:
        """Look for a path, unless the direct channel connects soon."""
        if self._task is None or self._task.done():
            self._task = self._tasks.start(self._seek())

    async def close(self) -> None:
        """Close the local ports."""
        await self._tasks.close()

    async def _seek(self) -> None:
        await asyncio.sleep(min(_HEAD_START_S, self.tunnels.settings.keepalive_s / 8))
        if self.is_connected():
            return
        try:
            path = await self.tunnels.find(self.target)
        except NoPath as error:
            self._note(error)
            return
        if path == DIRECT:
            self.failure = "it can be dialled, but does not take the connection"
        elif not self.is_connected():
            self._note(None)
            await self._serve()

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        with _local_port() as control, _local_port() as bulk:
            self.address = join_address(*control.getsockname())
            self.bulk_address = join_address(*bulk.getsockname())
            await self.on_open()
            # Not `sock_accept`, which logs a traceback if it is cancelled just as a caller comes.
            is_called = asyncio.Event()
            loop.add_reader(control, is_called.set)
            loop.add_reader(bulk, is_called.set)
            try:
                while await is_called.wait():
                    is_called.clear()
                    await self._accept(control, is_bulk=False)
                    await self._accept(bulk, is_bulk=True)
            finally:
                loop.remove_reader(control)
                loop.remove_reader(bulk)

    async def _accept(self, server: socket.socket, *, is_bulk: bool) -> None:
        try:
            local, _ = server.accept()
        except BlockingIOError:
            return
        except OSError:  # the caller has left, or there are no file descriptors
            await asyncio.sleep(0.05)
        else:
            # A task that is cancelled before its first step cannot close the socket itself.
            task = self._tasks.start(self._connect(local, is_bulk=is_bulk))
            task.add_done_callback(lambda done: local.close() if done.cancelled() else None)

    async def _connect(self, local: socket.socket, *, is_bulk: bool) -> None:
        try:
            await self.tunnels.connect(self.target, local, is_bulk=is_bulk)
        except NoPath as error:
            self._note(error)
        else:
            self._note(None)

    def _note(self, error: NoPath | None) -> None:
        if error is None:
            self.failure = None
            self.opened_at = asyncio.get_running_loop().time()
        elif not isinstance(error, ServerAway):
            self.failure = str(error)
