"""Thin lines and deep queues: a connection on which bytes move is not given up.

A slower machine only makes these lines thinner. The keepalive is several times the pause between
two chunks, and a fraction of the time that a payload takes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import torch

from gossamer.cluster.limits import Limits
from gossamer.cluster.transport import GrpcTransport
from gossamer.comm.tags import Tag
from gossamer.errors import LinkFailed
from gossamer.testing.harness import numbers, same_bits
from gossamer.testing.loopback import CuttableLink

KEEPALIVE_S = 1.0
PATIENCE_S = 100.0
TAG = Tag("mix1", 0)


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
async def thin() -> AsyncIterator[tuple[list[GrpcTransport], list[ThinLine]]]:
    """Two workers that have exchanged a message, and the line to each."""
    limits = Limits(keepalive=KEEPALIVE_S, header_timeout=KEEPALIVE_S)
    ends = [
        GrpcTransport(worker, "run", listen="127.0.0.1:0", credentials=None, limits=limits)
        for worker in range(2)
    ]
    lines = [ThinLine(await end.start()) for end in ends]
    try:
        for worker, line in enumerate(lines):
            ends[1 - worker].set_peer(worker, await line.open())
        for worker, end in enumerate(ends):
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


async def test_a_round_trip_as_long_as_the_keepalive_breaks_nothing() -> None:
    async with thin() as (ends, lines):
        while not all(end._peer(1 - end.worker).answers() for end in ends):
            await asyncio.sleep(0.01)
        for line in lines:
            line.delay_s = 0.52 * KEEPALIVE_S
        for step in range(2):
            await ends[0].send(1, TAG._replace(step=step), numbers(10_000)).delivered()
        assert ends[0].counters.retries == 0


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
