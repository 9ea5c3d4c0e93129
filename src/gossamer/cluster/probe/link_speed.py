"""The latency of a link, and the rate of single transfers on it, over any transport."""

import asyncio
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.comm.tags import Tag
from gossamer.comm.traffic import CONTROL
from gossamer.runtime.messaging.transport import Transport

_PINGS = 5
FIRST_BYTES = 1 << 16
_BYTES_MAX = 1 << 26
_GROWTH_MAX = 16.0
_STEPS = 1000  # messages of one kind in a measurement, at most
ANSWER_S = 30.0


@dataclass(frozen=True, slots=True)
class LinkSpeed:
    """A link's one-way latency in seconds, and its bytes per second with traffic both ways."""

    latency_s: float
    rate: float


async def measure_link(
    transport: Transport, me: int, peer: int, *, turn: int = 0, seconds: float = 1.0
) -> LinkSpeed:
    """Measure the link to `peer`, which has to call this function too.

    Args:
        turn: the number of this measurement; each turn has its own tags.
        seconds: the target duration of the longest transfer. It takes longer on links of less than
            64 KiB in that time.

    Raises `CommError` where nothing, or not everything, gets through.
    """
    first = turn * _STEPS
    if me < peer:
        latency_s = await _ping(transport, peer, first)
        await _answer_pings(transport, peer, first)
    else:
        await _answer_pings(transport, peer, first)
        latency_s = await _ping(transport, peer, first)
    sending = asyncio.ensure_future(_send(transport, peer, first, seconds))
    taking = asyncio.ensure_future(_take(transport, peer, first))
    try:
        await taking
        return LinkSpeed(latency_s, await sending)
    finally:
        for task in (sending, taking):
            task.cancel()
        await asyncio.gather(sending, taking, return_exceptions=True)


def noise(num_bytes: int) -> Tensor:
    """Return a multiple of `FIRST_BYTES` bytes; links that compress would be too fast for zeros."""
    block = torch.randint(0, 256, (FIRST_BYTES,), dtype=torch.uint8, device="cpu")
    return block.repeat(num_bytes // FIRST_BYTES)


async def _ping(transport: Transport, peer: int, first: int) -> float:
    """Return half of the shortest round-trip time."""
    loop = asyncio.get_running_loop()
    trips = list[float]()
    for step in range(first, first + _PINGS):
        began_s = loop.time()
        transport.send(peer, Tag("ping", 0, step), torch.zeros(1, device="cpu"), traffic=CONTROL)
        await transport.recv(peer, Tag("pong", 0, step), ANSWER_S)
        trips.append(loop.time() - began_s)
    return min(trips) / 2


async def _answer_pings(transport: Transport, peer: int, first: int) -> None:
    for step in range(first, first + _PINGS):
        await transport.recv(peer, Tag("ping", 0, step), ANSWER_S)
        transport.send(peer, Tag("pong", 0, step), torch.zeros(1, device="cpu"), traffic=CONTROL)


async def _send(transport: Transport, peer: int, first: int, seconds: float) -> float:
    """Send growing payloads until one takes long enough, and return the rate.

    The rate comes from the difference between the last two transfers, which cancels the fixed cost
    of a transfer and its slow start.
    """
    loop = asyncio.get_running_loop()
    size = FIRST_BYTES
    step = first
    earlier = (0, 0.0)
    while True:
        payload = noise(size)
        began_s = loop.time()
        await transport.send(peer, Tag("bulk", 0, step), payload).delivered()
        took_s = max(loop.time() - began_s, 1e-6)
        step += 1
        if took_s >= seconds or size == _BYTES_MAX:
            break
        earlier = (size, took_s)
        growth = min(max(1.25 * seconds / took_s, 2.0), _GROWTH_MAX)
        size = min(round(size * growth / FIRST_BYTES) * FIRST_BYTES, _BYTES_MAX)
    await transport.send(peer, Tag("bulk", 0, step), payload[:1]).delivered()
    more, longer_s = size - earlier[0], took_s - earlier[1]
    return more / longer_s if longer_s > took_s / 4 else size / took_s


async def _take(transport: Transport, peer: int, first: int) -> None:
    """Receive the peer's payloads, up to the single byte that marks their end."""
    for step in range(first, first + _STEPS):
        if (await transport.recv(peer, Tag("bulk", 0, step), ANSWER_S)).numel() == 1:
            return
