"""The conformance suite's harness over gRPC on this machine, and links that can be cut."""

import asyncio
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.cluster.net.certs import Credentials, worker_name
from gossamer.cluster.net.sockets import dial_tcp
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.traffic import Tag
from harnesses.conformance.harness import SLACK_S, left_over

KEEPALIVE_S = 1.0
_SCENARIO_S = 60.0
_PIECE_BYTES = 1 << 16


class CuttableLink:
    """A TCP forwarder to one address that can let nothing through, as a cut cable does.

        link = CuttableLink("127.0.0.1:4000")
        address = await link.open()         # connect here instead
        link.cut(); link.restore(); link.reset(); await link.close()

    A cut is silent: connections stay, and what is sent waits, and follows when it is restored.
    """

    def __init__(self, target: str) -> None:
        self.target = target
        self._server: asyncio.Server | None = None
        self._writers: dict[asyncio.StreamWriter, None] = {}
        self._pumps: dict[asyncio.Task[None], None] = {}
        self._open = asyncio.Event()
        self._open.set()
        self._accepts = True
        self.address = ""

    async def open(self) -> str:
        """Start listening, and return the address."""
        self._server = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self.address

    def cut(self) -> None:
        """Stop forwarding, without closing any connection."""
        self._open.clear()

    def restore(self) -> None:
        """Resume forwarding."""
        self._open.set()

    def reset(self) -> None:
        """Break all connections and take no new ones, as when the process at the end dies."""
        self._accepts = False
        for writer in list(self._writers):
            writer.transport.abort()

    def lead_to(self, target: str) -> None:
        """Take connections again, to a new address."""
        self.target = target
        self._accepts = True

    async def close(self) -> None:
        """Close the listener and all connections."""
        self.reset()
        self.restore()
        if self._server is not None:
            self._server.close()
        for pump in list(self._pumps):
            pump.cancel()
        if self._pumps:
            await asyncio.wait(list(self._pumps))

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers[writer] = None
        host, _, port = self.target.rpartition(":")
        try:
            if not self._accepts:
                raise ConnectionRefusedError
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
        except OSError:
            writer.transport.abort()
            self._writers.pop(writer, None)
            return
        self._writers[far_writer] = None
        loop = asyncio.get_running_loop()
        for source, sink in ((reader, far_writer), (far_reader, writer)):
            pump = loop.create_task(self._pump(source, sink))
            self._pumps[pump] = None
            pump.add_done_callback(lambda done: self._pumps.pop(done, None))

    async def _pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        try:
            while data := await source.read(_PIECE_BYTES):
                await self._open.wait()
                sink.write(data)
                await sink.drain()
        except ConnectionError:
            pass  # either end may break; the other end learns of it below
        finally:
            sink.transport.abort()
            self._writers.pop(sink, None)


class _LoopbackEndpoints:
    """Implements `Endpoints`."""

    def __init__(
        self, num_workers: int, certs: Path | None, limits: Limits, rate: float | None
    ) -> None:
        self.keepalive_s = limits.keepalive
        self.slack_s = SLACK_S
        self._num_workers = num_workers
        self._certs = certs
        self._limits = limits
        self._rate = rate
        self._transports: list[GrpcTransport] = []
        self._links: dict[tuple[int, int], CuttableLink] = {}  # from, to
        self._data_links: dict[tuple[int, int], CuttableLink] = {}  # to the data ports
        self._dead: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        self._transports = [self._transport(worker) for worker in range(self._num_workers)]
        addresses = [await transport.start() for transport in self._transports]
        for src in range(self._num_workers):
            for dst in range(self._num_workers):
                if src != dst:
                    link = self._links[src, dst] = CuttableLink(addresses[dst])
                    self._transports[src].set_peer(dst, await link.open())
                    self._data_links[src, dst] = CuttableLink("")
                    await self._data_links[src, dst].open()

    def _transport(self, worker: int) -> GrpcTransport:
        credentials = None
        if self._certs is not None:
            credentials = Credentials.load(self._certs, worker_name(worker))
        return GrpcTransport(
            worker,
            "conformance",
            listen="127.0.0.1:0",
            credentials=credentials,
            limits=self._limits,
            rate=self._rate,
            dial=partial(self._dial, worker),
        )

    def _dial(self, src: int, address: str, timeout_s: float) -> socket.socket:
        """Connect to a data port through the link to its worker."""
        for dst, transport in enumerate(self._transports):
            if transport.data_address == address:
                link = self._data_links[src, dst]
                link.target = address
                return dial_tcp(link.address, timeout_s)
        raise ConnectionRefusedError("its process has ended")

    async def close(self) -> None:
        await asyncio.gather(*(transport.close(0.0) for transport in self._transports))
        await asyncio.gather(*self._dead)
        for link in (*self._links.values(), *self._data_links.values()):
            await link.close()

    def __getitem__(self, worker: int) -> GrpcTransport:
        return self._transports[worker]

    def letters(self, worker: int) -> GrpcTransport:
        return self._transports[worker]

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def under_way(self, src: int, dst: int, tag: Tag) -> None:
        while not self._transports[dst].inbox.knows_of(src, tag):
            await asyncio.sleep(0.005)

    def _links_of(self, *workers: int) -> list[CuttableLink]:
        """Return the links that have all of `workers` at their ends."""
        links = (*self._links.items(), *self._data_links.items())
        return [link for ends, link in links if set(workers) <= set(ends)]

    async def kill(self, worker: int) -> None:
        for link in self._links_of(worker):
            link.reset()
        loop = asyncio.get_running_loop()
        self._dead.append(loop.create_task(self._transports[worker].close(0.0)))
        for other in range(self._num_workers):
            if other != worker:
                self._transports[other].peer_lost(worker)

    async def revive(self, worker: int) -> None:
        transport = self._transports[worker] = self._transport(worker)
        address = await transport.start()
        for (src, dst), link in self._links.items():
            if worker in (src, dst):
                link.lead_to(address if dst == worker else link.target)
                self._data_links[src, dst].lead_to("")
            if src == worker:
                transport.set_peer(dst, link.address)
        for other in range(self._num_workers):
            if other != worker:
                self._transports[other].peer_back(worker)

    def cut(self, first: int, second: int) -> None:
        for link in self._links_of(first, second):
            link.cut()

    def restore(self, first: int, second: int) -> None:
        for link in self._links_of(first, second):
            link.restore()


class LoopbackHarness:
    """Implements `Harness` and `LetterHarness` with `GrpcTransport` on 127.0.0.1.

    Args:
        certs: folder of `gossamer certs`; None: plain text.
        limits: the transport limits of every worker.
    """

    def __init__(self, certs: Path | None = None, limits: Limits | None = None) -> None:
        self._certs = certs
        self._limits = limits or Limits(keepalive=KEEPALIVE_S, untaken_max=500_000.0)

    def run(
        self,
        num_workers: int,
        scenario: Callable[[_LoopbackEndpoints], Any],
        *,
        rate: float | None = None,
    ) -> None:
        """See `RunsScenarios.run`. Raises `RuntimeError` where a task is left over at the end."""
        asyncio.run(self._run(num_workers, scenario, rate))

    async def _run(
        self, num_workers: int, scenario: Callable[[_LoopbackEndpoints], Any], rate: float | None
    ) -> None:
        ends = _LoopbackEndpoints(num_workers, self._certs, self._limits, rate)
        async with asyncio.timeout(_SCENARIO_S):
            await ends.open()
            try:
                await scenario(ends)
            finally:
                await ends.close()
        left = await left_over({asyncio.current_task()})
        if left:
            raise RuntimeError(f"tasks left over: {left}")
