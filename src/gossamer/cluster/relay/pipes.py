"""The ends of tunnels and of local connections as streams of bytes, and the copying between two."""

import asyncio
import contextlib
import socket
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import Any

from grpc import aio

from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.net.sockets import send_at_once
from gossamer.cluster.relay.protocol import (
    FRAME_BYTES,
    Context,
    NoPath,
    Server,
    ServerAway,
    TunnelSettings,
    failure_of,
    packed,
)
from gossamer.runtime.message_base import Message

_BROKEN = (OSError, aio.AioRpcError, aio.BaseError, asyncio.InvalidStateError)
_LINGER_S = 10.0  # for the last bytes of one direction, after the other one has ended


class Pipe(ABC):
    """One end of a connection. `read`, `write` and `end` raise one of `_BROKEN` if it breaks."""

    @abstractmethod
    async def read(self) -> bytes:
        """Return the next bytes; none at the end."""

    @abstractmethod
    async def write(self, data: bytes) -> None:
        """Write bytes, and wait until there is room for more."""

    @abstractmethod
    async def end(self) -> bool:
        """Say that no more is written; return False if only `close` can say that."""

    @abstractmethod
    async def close(self) -> None:
        """Close the connection."""


class SocketPipe(Pipe):
    """A connected socket."""

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(False)
        send_at_once(connected)
        self._socket = connected
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def to(cls, address: str) -> SocketPipe:
        """Dial HOST:PORT. Raises `OSError`."""
        _, writer = await asyncio.open_connection(*split_address(address))
        try:  # all servers here wait for the caller's TLS, so the stream has read nothing
            return cls(writer.get_extra_info("socket").dup())
        finally:
            writer.transport.abort()

    async def read(self) -> bytes:
        return await self._loop.sock_recv(self._socket, FRAME_BYTES)

    async def write(self, data: bytes) -> None:
        await self._loop.sock_sendall(self._socket, data)

    async def end(self) -> bool:
        self._socket.shutdown(socket.SHUT_WR)
        return True

    async def close(self) -> None:
        with contextlib.suppress(OSError):  # also for the processes that were forked meanwhile
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class ServedPipe(Pipe):
    """A server's end of a tunnel. Its handler has to `serve` it."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._closed = asyncio.Event()

    async def serve(self) -> None:
        """Keep the stream open until another task has closed this pipe."""
        await self._closed.wait()

    async def read(self) -> bytes:
        return await _next_bytes(self._context)

    async def write(self, data: bytes) -> None:
        await self._context.write(data)

    async def end(self) -> bool:
        return False

    async def close(self) -> None:
        self._closed.set()


class CalledPipe(Pipe):
    """A caller's end of a tunnel, which has a channel of its own."""

    def __init__(self, channel: aio.Channel, method: str) -> None:
        self._channel = channel
        self._call: aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(method)()
        self._writing = asyncio.Lock()
        self._heart: asyncio.Task[None] | None = None

    @classmethod
    async def to(
        cls, server: Server, method: str, request: Message, settings: TunnelSettings
    ) -> CalledPipe:
        """Open a tunnel, and wait until its other end is there. Raises `NoPath`."""
        if not settings.may_dial(server.address):
            raise NoPath(f"{server.address} is the loopback address of another machine")
        pipe = cls(settings.channel_to(server, carries_payload=True), method)
        try:
            with contextlib.suppress(*_BROKEN):  # reading gives the reason
                await pipe.write(packed(request))
            if await pipe._call.read() != b"":
                raise ServerAway(f"{server.address} has hung up")
        except BaseException as error:  # a cancellation must close the channel too
            await pipe.close()
            if isinstance(error, aio.AioRpcError):
                raise failure_of(error, server) from None
            raise
        pipe._heart = asyncio.create_task(pipe._beat(settings.keepalive_s / 4))
        return pipe

    async def _beat(self, period_s: float) -> None:
        """Keep the server from sending pings, which would wait behind payload and time out."""
        with contextlib.suppress(*_BROKEN):
            while True:
                await asyncio.sleep(period_s)
                await self.write(b"")

    async def read(self) -> bytes:
        return await _next_bytes(self._call)

    async def write(self, data: bytes) -> None:
        async with self._writing:
            await self._call.write(data)

    async def end(self) -> bool:
        async with self._writing:
            await self._call.done_writing()
        return True

    async def close(self) -> None:
        if self._heart is not None:
            self._heart.cancel()
        await self._channel.close()


async def _next_bytes(stream: Context | aio.StreamStreamCall[bytes, bytes]) -> bytes:
    while (frame := await stream.read()) == b"":
        pass
    return frame if isinstance(frame, bytes) else b""


async def splice(one: Pipe, other: Pipe) -> None:
    """Copy bytes both ways until either connection ends, and close both.

    No more than a frame is held for each direction.
    """
    copies = [asyncio.create_task(_copy(*ends)) for ends in ((one, other), (other, one))]
    try:
        done, rest = await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        if rest and all(not copy.cancelled() and copy.result() for copy in done):
            await asyncio.wait(rest, timeout=_LINGER_S)
    finally:
        for copy in copies:
            copy.cancel()
        try:
            await asyncio.wait(copies)  # or the loop would watch a socket that is closed
        finally:
            await one.close()
            await other.close()


async def _copy(source: Pipe, target: Pipe) -> bool:
    """Copy until the end; return whether the other direction will come to its own end."""
    try:
        while True:
            try:
                data = await source.read()
            except _BROKEN:
                data = b""
            if not data:
                return await target.end()
            await target.write(data)
    except _BROKEN:
        return True


class Tasks:
    """Tasks that nobody awaits, and that end together."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self, grace_s: float = 0.0) -> None:
        """Give the tasks some time to end, and cancel the rest."""
        if self._tasks and grace_s:
            await asyncio.wait(self._tasks, timeout=grace_s)
        while self._tasks:  # gRPC may swallow a cancellation
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks, timeout=0.1)
