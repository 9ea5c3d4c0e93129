"""Low-bandwidth links and deep queues: a connection on which bytes move is not closed.

A slower machine only makes these links slower. The keepalive is several times the pause between
two chunks, and a fraction of the time that a payload takes.
"""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import torch

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.net.socket_info import can_read_sockets
from gossamer.cluster.net.sockets import dial_tcp
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.traffic import Tag
from gossamer.errors import LinkFailed
from harnesses.conformance.harness import numbers, same_bits
from harnesses.conformance.loopback import CuttableLink
from harnesses.coordinators import RECIPE, running
from harnesses.notices import Notices
from harnesses.transports import connected

pytestmark = pytest.mark.extended

KEEPALIVE_S = 1.0
PATIENCE_S = 100.0
TAG = Tag("mix1", 0)

needs_sockets = pytest.mark.skipif(not can_read_sockets(), reason="needs Linux's TCP_INFO")


class ThinLine(CuttableLink):
    """A forwarder that takes all that is sent, and passes it on at `rate` after `delay_s`."""

    rate = 250_000  # bytes per second: 2 Mbit/s
    delay_s = 0.0
    connections = 0

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        await super()._connected(reader, writer)

    async def _pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def fill() -> None:
            while data := await source.read(4096):
                queue.put_nowait((loop.time() + self.delay_s, data))

        async def drain() -> None:
            while True:
                due_s, data = await queue.get()
                await asyncio.sleep(max(due_s - loop.time(), len(data) / self.rate))
                await self._open.wait()
                sink.write(data)

        draining = asyncio.create_task(drain())
        try:
            await asyncio.gather(fill(), return_exceptions=True)
        finally:
            draining.cancel()
            sink.transport.abort()


@asynccontextmanager
async def thin(
    keepalive_s: float = KEEPALIVE_S, *, greets: bool = True
) -> AsyncIterator[tuple[list[GrpcTransport], list[ThinLine]]]:
    """Two workers, which have exchanged a message if `greets`, and the link to each."""
    limits = Limits(keepalive=keepalive_s, header_timeout=keepalive_s)
    ends = [
        GrpcTransport(worker, "run", listen="127.0.0.1:0", credentials=None, limits=limits)
        for worker in range(2)
    ]
    lines = [ThinLine(await end.start()) for end in ends]
    try:
        for worker, line in enumerate(lines):
            ends[1 - worker].set_peer(worker, await line.open())
        for worker, end in enumerate(ends if greets else ()):
            await end.send(1 - worker, Tag("hello", 0), torch.ones(3)).delivered()
        yield ends, lines
    finally:
        await asyncio.gather(*(end.close(0.0) for end in ends))
        for line in lines:
            await line.close()


async def test_messages_and_letters_behind_a_long_payload_arrive_on_the_same_connection() -> None:
    """The first payload takes four keepalives; gRPC's pings and all else wait behind it."""
    long, short = numbers(250_000), numbers(1000)
    async with thin() as (ends, lines):
        transfers = [end.send(1 - end.worker, TAG, long) for end in ends]
        while not ends[1].inbox.knows_of(0, TAG):
            await asyncio.sleep(0.01)
        transfers.append(ends[0].send(1, Tag("mix2", 0), short))
        ends[0].post(1, "update", short, step=1)
        for transfer in transfers:
            await transfer.delivered()
        for end in ends:
            assert same_bits(await end.recv(1 - end.worker, TAG, PATIENCE_S), long)
        await ends[1].mail(0, PATIENCE_S)
        letter = ends[1].poll(0, "update")
        assert letter is not None
        assert same_bits(letter.payload, short)
        assert [end.counters.retries for end in ends] == [0, 0]
        assert max(line.connections for line in lines) <= 2  # for payload, and for control


async def test_a_pushed_payload_shows_progress_within_a_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its only block takes two keepalives. A busy machine must not make the path a long one."""
    monkeypatch.setattr("gossamer.cluster.transport.pusher._FURTHER_MAX", 0)
    monkeypatch.setattr("gossamer.cluster.transport.pool._BLOCKS_OF_WINDOW", 1)
    payload = numbers(125_000)
    line = ThinLine("")
    await line.open()

    def dial(address: str, timeout_s: float) -> socket.socket:
        line.target = address
        return dial_tcp(line.address, timeout_s)

    limits = Limits(keepalive=KEEPALIVE_S, chunked_max=0)
    async with connected(limits, dial=dial) as (first, second):
        transfer = first.send(1, TAG, payload)
        seen = set()
        while not transfer.is_done:
            seen |= {entry.bytes_so_far for entry in second.inbox._incoming.values()}
            await asyncio.sleep(0.01)
        assert same_bits(await second.recv(0, TAG, PATIENCE_S), payload)
        assert len(seen) > 4
        assert first.counters.retries == 0 and line.connections == 1
    await line.close()


async def test_a_round_trip_as_long_as_the_keepalive_breaks_nothing() -> None:
    async with thin() as (ends, lines):
        for line in lines:
            line.delay_s = 0.52 * KEEPALIVE_S
        for step in range(2):
            await ends[0].send(1, TAG._replace(step=step), numbers(10_000)).delivered()
        assert ends[0].counters.retries == 0


async def test_a_first_connection_may_take_longer_than_the_keepalive() -> None:
    """Its handshakes take several round trips."""
    keepalive_s = 2 * KEEPALIVE_S
    async with thin(keepalive_s, greets=False) as (ends, lines):
        for line in lines:
            line.cut()
        transfer = ends[0].send(1, TAG, torch.ones(3))
        waiting = asyncio.create_task(ends[1].recv(0, TAG, PATIENCE_S))
        await asyncio.sleep(1.25 * keepalive_s)
        for line in lines:
            line.restore()
        await transfer.delivered()
        assert same_bits(await waiting, torch.ones(3))


async def test_the_connection_to_the_coordinator_outlasts_a_deep_queue(tmp_path: Path) -> None:
    """The link is idle for long enough to be pinged, and answers take most of a keepalive."""
    keepalive_s = 2 * KEEPALIVE_S
    configuration = {**RECIPE, "keepalive_s": keepalive_s}
    async with running(tmp_path, configuration=configuration) as (_, address):
        line = ThinLine(address)
        client = Client(await line.open(), keepalive_s=keepalive_s)
        await client.status()
        connections, line.delay_s = line.connections, 0.3 * keepalive_s
        await asyncio.sleep(1.25 * keepalive_s)
        line.delay_s = 0.0
        await client.status()
        assert line.connections == connections
        await client.close()
        await line.close()


@needs_sockets
async def test_the_keepalive_of_the_coordinator_s_connection_grows_with_a_queue(
    tmp_path: Path,
) -> None:
    """Pings take longer than one and a half keepalives, at both ends."""
    keepalive_s = 3 * KEEPALIVE_S
    configuration = {**RECIPE, "keepalive_s": keepalive_s}
    async with running(tmp_path, configuration=configuration) as (_, address):
        line = ThinLine(address)
        client = Client(await line.open(), keepalive_s=keepalive_s)
        await client.status()
        connections = line.connections
        line.delay_s = 0.85 * keepalive_s
        await asyncio.sleep(2.5 * keepalive_s)
        await client.status()
        assert line.connections == connections and client.calls["Status"] == 2
        await client.close()
        await line.close()


@needs_sockets
async def test_a_transfer_outlasts_a_round_trip_of_several_keepalives() -> None:
    """The queue fills by degrees: a ping's answer may take one and a half present keepalives."""
    keepalive_s = 2 * KEEPALIVE_S
    async with thin(keepalive_s) as (ends, lines), asyncio.timeout(PATIENCE_S):
        for end in ends:
            end.routes[0].answers()  # opens the connection whose pings measure the delay
        await asyncio.sleep(keepalive_s / 2)
        for keepalives in (0.6, 0.85, 1.2, 1.6):
            delay_s = keepalives * keepalive_s
            for line in lines:
                line.delay_s = delay_s
            while any(end.routes[0].keepalive.seconds < 2 * delay_s for end in ends):
                await asyncio.sleep(0.05)
        await ends[0].send(1, TAG, numbers(10_000)).delivered()
        assert ends[0].counters.retries == 0 and not ends[0].unreached


@needs_sockets
async def test_a_dead_coordinator_on_a_quiet_link_gets_no_more_time(
    tmp_path: Path, notices: Notices
) -> None:
    async with running(tmp_path) as (_, address):  # whose own keepalive is longer
        line = ThinLine(address)
        client = Client(await line.open(), keepalive_s=KEEPALIVE_S)
        await client.status()
        line.cut()
        asking = asyncio.create_task(client.status())
        while client.connected:
            await asyncio.sleep(0.05)
        assert client._keepalive.seconds == KEEPALIVE_S
        assert "out of reach (no answer for" in notices.problems[0]
        line.restore()
        await asking
        assert line.connections > 1
        await client.close()
        await line.close()


async def test_a_thin_line_that_is_cut_fails_at_both_ends() -> None:
    async with thin() as (ends, lines):
        transfer = ends[0].send(1, TAG, numbers(250_000))
        while not ends[1].inbox.knows_of(0, TAG):
            await asyncio.sleep(0.01)
        for line in lines:
            line.cut()
        with pytest.raises(LinkFailed, match="nothing came"):
            await ends[1].recv(0, TAG, PATIENCE_S)
        with pytest.raises(LinkFailed, match="nothing moved"):
            await transfer.delivered()
        while ends[0].unreached != (1,):
            await asyncio.sleep(0.01)
