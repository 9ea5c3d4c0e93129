"""Payloads over several connections. The search is fixed here; `test_growth` has its rules."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch

from gossamer.cluster.net.sockets import dial_tcp
from gossamer.cluster.transport import pool, pusher
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.growth import FACTOR, ConnectionSearch, PathState
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.traffic import CONTROL, Tag
from harnesses.conformance.harness import numbers, same_bits
from harnesses.conformance.loopback import CuttableLink
from harnesses.polling import until
from harnesses.transports import connected

PATIENCE_S = 60.0
COUNT = 4
TRIP_S = 0.05
RATE = 10e6
TAG = Tag("mix1", 0)
PAYLOAD = numbers(2_000_001)


class Found(ConnectionSearch):
    """A search that has found `COUNT` connections."""

    def __init__(self) -> None:
        super().__init__()
        self.count = COUNT
        self.round_trip_s = TRIP_S

    def state(self) -> PathState:
        return PathState(COUNT, True, TRIP_S, RATE, RATE / COUNT)

    def note_round_trip(self, seconds: float) -> None:
        pass

    def note_moved(self, num_bytes: int, seconds: float, *others: Any) -> None:
        pass


class Wire(CuttableLink):
    """The link of one connection, which passes on `allowed` bytes and then waits."""

    allowed = float("inf")
    passed = 0

    async def _pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        try:
            while data := await source.read(1 << 16):
                while self.passed + len(data) > self.allowed:
                    await asyncio.sleep(0.002)
                self.passed += len(data)
                sink.write(data)
                await sink.drain()
        except ConnectionError:
            pass
        finally:
            sink.transport.abort()


@dataclass
class Path:
    """The wires to worker 1's data port; each dial takes the next, or is refused."""

    wires: list[Wire]
    unused: list[Wire] = field(default_factory=list)
    refusals: int = 0

    def dial(self, address: str, timeout_s: float) -> socket.socket:
        try:
            wire = self.unused.pop(0)
        except IndexError:
            self.refusals += 1
            raise ConnectionRefusedError("no more connections") from None
        wire.target = address
        return dial_tcp(wire.address, timeout_s)

    def allow(self, num_bytes: float) -> None:
        for wire in self.wires:
            wire.allowed = num_bytes


@asynccontextmanager
async def path_of(num_wires: int, **limits: Any) -> AsyncIterator[tuple[Any, ...]]:
    wires = [Wire("") for _ in range(num_wires)]
    for wire in wires:
        await wire.open()
    path = Path(wires, list(wires))
    async with connected(Limits(keepalive=PATIENCE_S, **limits), dial=path.dial) as (first, second):
        yield first, second, path
        assert first.counters.retries == 0  # nothing went in chunks instead
    for wire in wires:
        await wire.close()


@pytest.fixture(autouse=True)
def found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pusher, "ConnectionSearch", Found)


async def stalled(first: GrpcTransport, path: Path) -> None:
    """Send `PAYLOAD`, and return when each connection has begun to carry some and stands still."""
    path.allow(100_000)
    first.send(1, TAG, PAYLOAD)
    await until(lambda: sum(wire.passed > 1000 for wire in path.wires) == COUNT)


async def arrives(second: GrpcTransport, tag: Tag = TAG) -> bool:
    return same_bits(await second.recv(0, tag, PATIENCE_S), PAYLOAD)


async def test_a_slow_connection_gets_a_small_share() -> None:
    async with path_of(COUNT) as (first, second, path):
        await stalled(first, path)
        for wire in path.wires[1:]:
            wire.allowed = float("inf")
        await until(lambda: sum(wire.passed for wire in path.wires) > 0.9 * PAYLOAD.nbytes)
        path.allow(float("inf"))
        assert await arrives(second)


@pytest.mark.parametrize("broken", [1, COUNT])
async def test_broken_connections_cost_only_what_was_on_them(broken: int) -> None:
    async with path_of(COUNT + 1) as (first, second, path):
        await stalled(first, path)
        for wire in path.wires[:broken]:
            wire.reset()
        for wire in path.wires[broken:]:
            wire.allowed = float("inf")
        assert await arrives(second)
        assert sum(wire.passed for wire in path.wires) < 1.01 * PAYLOAD.nbytes + broken * 100_000


async def test_refused_connections_fail_nothing_while_one_works(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pool, "_REPLACE_S", PATIENCE_S)
    async with path_of(1) as (first, second, path):
        first.send(1, TAG, PAYLOAD)
        assert await arrives(second)
        await until(lambda: path.refusals == COUNT - 1)


async def test_control_messages_pass_payload_that_stands_still() -> None:
    async with path_of(COUNT) as (first, second, path):
        await stalled(first, path)
        await first.send(1, Tag("vote", 0), torch.ones(3), traffic=CONTROL).delivered()
        assert second.counters.bytes_received < PAYLOAD.nbytes
        path.allow(float("inf"))
        assert await arrives(second)


async def test_a_path_is_remembered_when_its_connections_have_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pool, "_REPLACE_S", 0.0)
    async with path_of(2 * COUNT) as (first, second, path):
        first.send(1, TAG, PAYLOAD)
        assert await arrives(second)
        monkeypatch.setattr(pusher, "ConnectionSearch", ConnectionSearch)
        await until(lambda: len(first.data_ends.connections("worker-1")) == COUNT)
        (only,) = first.data_ends.pusher()._uplink.pools
        await until(lambda: only.busy_window_bytes is None)  # or it would replace them at once
        for wire in path.wires[:COUNT]:
            wire.reset()
        await until(lambda: not first.data_ends.connections("worker-1"))
        unused = len(path.unused)
        first.send(1, TAG._replace(step=2), PAYLOAD)
        assert await arrives(second, TAG._replace(step=2))
        await until(lambda: len(path.unused) == unused - COUNT)


async def test_the_connections_of_a_process_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pusher, "_FURTHER_MAX", 1)
    async with path_of(COUNT) as (first, second, path):
        first.send(1, TAG, PAYLOAD)
        assert await arrives(second)
        assert len(path.unused) >= COUNT - 2


@pytest.mark.extended
async def test_a_long_path_gets_room_for_what_it_holds_and_small_payloads_too() -> None:
    small = numbers(100_000)
    fitting = int(8 * TRIP_S * RATE / small.nbytes)
    async with path_of(COUNT, untaken_max=small.nbytes / 2) as (first, second, path):
        transfer = first.send(1, TAG, PAYLOAD)
        assert await arrives(second)
        await transfer.delivered()
        transfers = [first.send(1, Tag("mix2", 0, segment=i), small) for i in range(2 * fitting)]
        await until(lambda: sum(each.is_done for each in transfers) >= fitting)
        assert second.inbox.untaken_bytes(0) == fitting * small.nbytes
        assert sum(wire.passed for wire in path.wires) > PAYLOAD.nbytes + fitting * small.nbytes


async def test_a_thin_line_is_searched_only_with_huge_payloads() -> None:
    """Its search has since come to want more connections, as by a payload that was under way."""
    chunked_max = PAYLOAD.nbytes / (2 * FACTOR)
    small = numbers(len(PAYLOAD) // (4 * FACTOR))
    async with path_of(COUNT, chunked_max=chunked_max) as (first, second, path):
        (route,) = first.routes
        thin = PathState(1, True, TRIP_S, 250e3, 250e3)
        route.threshold.note_path(thin, 250e3, asyncio.get_running_loop().time())
        for step in range(3):
            await first.send(1, Tag("mix2", 0, step=step), small).delivered()
            assert same_bits(await second.recv(0, Tag("mix2", 0, step=step), PATIENCE_S), small)
        assert len(path.unused) == COUNT - 1
        assert path.wires[0].passed > 3 * small.nbytes
        first.send(1, TAG, PAYLOAD)
        assert await arrives(second)
        await until(lambda: not path.unused)


async def test_a_long_path_without_tcp_of_its_own_is_tried_with_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The real search, on a forwarder that delays. A slow machine only makes the path longer."""
    monkeypatch.setattr(pusher, "ConnectionSearch", ConnectionSearch)
    line = Delaying("")
    await line.open()

    def dial(address: str, timeout_s: float) -> socket.socket:
        line.target = address
        return dial_tcp(line.address, timeout_s)

    async with connected(Limits(keepalive=PATIENCE_S), dial=dial) as (first, second):
        async with asyncio.timeout(PATIENCE_S):
            step = 0
            while line.connections < COUNT:
                step += 1
                first.send(1, TAG._replace(step=step), PAYLOAD)
                assert await arrives(second, TAG._replace(step=step))
    await line.close()


class Delaying(CuttableLink):
    """A forwarder on which each connection moves at most 256 KiB in 10 ms."""

    connections = 0

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        await super()._connected(reader, writer)

    async def _pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        try:
            while data := await source.read(1 << 18):
                await asyncio.sleep(0.01)
                sink.write(data)
        except ConnectionError:
            pass
        finally:
            sink.transport.abort()
