"""A relay, sites that accept no connection, and an HTTP proxy, all on loopback.

A closed site listens at 127.0.0.1 and gives its peers 127.0.0.2, where nobody does.
"""

import asyncio
import base64
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from grpc import aio

from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.net.certs import COORDINATOR, Credentials
from gossamer.cluster.net.channels import new_server, stop_server
from gossamer.cluster.relay.protocol import FRAME_BYTES, TunnelSettings
from gossamer.cluster.relay.server import WINDOW_BYTES, RelayService
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits

KEEPALIVE_S = 10.0


@contextmanager
def closed_address() -> Iterator[str]:
    """An address that refuses connections, as its port is kept from all other programs."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.2", 0))
        yield f"127.0.0.2:{holder.getsockname()[1]}"


@dataclass
class Sites:
    """A relay that can be restarted, and the transports of its members."""

    certs: Path
    stack: AsyncExitStack
    keepalive_s: float = KEEPALIVE_S
    address: str = "127.0.0.1:0"
    members: set[str] = field(default_factory=set)
    editions: dict[str, int] = field(default_factory=dict)
    ends: list[GrpcTransport] = field(default_factory=list)
    addresses: list[str] = field(default_factory=list)
    listening: list[str] = field(default_factory=list)
    relay: RelayService = field(init=False)
    _server: aio.Server = field(init=False)

    async def start_relay(self) -> None:
        self.relay = RelayService(
            self.members.__contains__, lambda name: self.editions.get(name, 0), self.keepalive_s
        )
        self._server, self.address = new_server(
            self.relay.handlers(),
            self.address,
            Credentials.load(self.certs, COORDINATOR),
            self.keepalive_s,
            largest_bytes=FRAME_BYTES,
            connections=1024,
            streams=64,
            calls=1024,
            window_bytes=WINDOW_BYTES,
        )
        await self._server.start()

    async def stop_relay(self) -> None:
        await stop_server(self._server, 0)

    def settings(self, name: str, proxy: str | None = None, **more: float) -> TunnelSettings:
        credentials = Credentials.load(self.certs, name)
        return TunnelSettings(
            self.address, credentials, keepalive_s=self.keepalive_s, proxy=proxy, **more
        )

    async def add(
        self,
        *,
        advertise: str | None = None,
        proxy: str | None = None,
        one_port: int | None = None,
        **more: float,
    ) -> GrpcTransport:
        worker = len(self.ends)
        settings = self.settings(f"worker-{worker}", proxy, **more)
        end = GrpcTransport(
            worker,
            "run",
            listen=f"127.0.0.1:{one_port or 0}",
            data_port=one_port,
            advertise=advertise,
            credentials=settings.credentials,
            limits=Limits(keepalive=self.keepalive_s),
            tunnels=settings,
        )
        self.stack.push_async_callback(end.close, 0.0)
        address = await end.start()
        self.members.add(f"worker-{worker}")
        end.open_tunnels()
        for other, known in zip(self.ends, self.addresses, strict=True):
            other.set_peer(worker, advertise or address)
            end.set_peer(other.worker, known)
        self.ends.append(end)
        self.listening.append(address)
        self.addresses.append(advertise or address)
        return end

    async def add_closed(self, *, proxy: str | None = None, **more: float) -> GrpcTransport:
        address = self.stack.enter_context(closed_address())
        return await self.add(advertise=address, proxy=proxy, **more)


@asynccontextmanager
async def relayed_sites(certs: Path, keepalive_s: float = KEEPALIVE_S) -> AsyncIterator[Sites]:
    async with AsyncExitStack() as stack:
        sites = Sites(certs, stack, keepalive_s)
        await sites.start_relay()
        stack.push_async_callback(sites.stop_relay)
        yield sites


@dataclass
class Proxy:
    """An HTTP proxy that connects only to `allowed`, and that can end its connections."""

    allowed: set[str]
    password: str | None = None
    cuts_after_bytes: int | None = None
    leads_to: dict[str, str] = field(default_factory=dict)  # names that only it can resolve
    url: str = ""
    cuts: int = 0
    passed_bytes: int = 0
    bytes_by_target: Counter[str] = field(default_factory=Counter)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            head = await reader.readuntil(b"\r\n\r\n")
            target = head.split()[1].decode()
            if self.password and base64.b64encode(f"ann:{self.password}".encode()) not in head:
                writer.write(b"HTTP/1.0 407 Proxy Authentication Required\r\n\r\n")
            elif target not in self.allowed:
                writer.write(b"HTTP/1.0 403 Access violation\r\n\r\n")
            else:
                far = await asyncio.open_connection(
                    *split_address(self.leads_to.get(target, target))
                )
                writer.write(b"HTTP/1.0 200 Connection established\r\n\r\n")
                await asyncio.gather(
                    self._copy(reader, far[1], target), self._copy(far[0], writer, target)
                )
        writer.close()

    async def _copy(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, target: str = ""
    ) -> None:
        passed = 0
        try:
            while data := await reader.read(1 << 16):
                passed += len(data)
                self.passed_bytes += len(data)
                self.bytes_by_target[target] += len(data)
                if self.cuts_after_bytes is not None and passed > self.cuts_after_bytes:
                    self.cuts += 1
                    break
                writer.write(data)
                await writer.drain()
        finally:
            writer.close()


@asynccontextmanager
async def http_proxy(proxy: Proxy) -> AsyncIterator[Proxy]:
    writers: list[asyncio.StreamWriter] = []

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Awaitable[None]:
        writers.append(writer)
        return proxy.serve(reader, writer)

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    proxy.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield proxy
    finally:
        server.close()
        for _ in range(5):  # turns of the loop, in which a connection that has just come is set up
            await asyncio.sleep(0)
        for writer in writers:
            writer.transport.abort()
        await asyncio.sleep(0)
