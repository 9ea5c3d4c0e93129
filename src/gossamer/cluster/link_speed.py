"""The latency and rate of the path between two workers, measured over their transport."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import torch

from gossamer.comm.tags import Tag
from gossamer.comm.traffic import CONTROL
from gossamer.comm.transport import Transport

_PINGS = 5
_FIRST_BYTES = 1 << 16
_BYTES_MAX = 1 << 26
_GROWTH_MAX = 16.0
_STEPS = 1000  # messages of one kind in a measurement, at most
_ANSWER_S = 30.0


@dataclass(frozen=True, slots=True)
class LinkSpeed:
    """The path to a peer: seconds one way, and bytes per second while bytes come back as well."""

    latency_s: float
    rate: float


async def measure_link(
    transport: Transport, me: int, peer: int, *, turn: int = 0, seconds: float = 1.0
) -> LinkSpeed:
    """Measure the path to `peer`, who has to call this too.

    Args:
        turn: of this pair, counting up: each has tags of its own.
        seconds: that the longest transfer should take. It takes longer on links of less than 64 KiB
            in that time.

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


async def _ping(transport: Transport, peer: int, first: int) -> float:
    """Return half of the shortest way there and back."""
    loop, trips = asyncio.get_running_loop(), list[float]()
    for step in range(first, first + _PINGS):
        began_s = loop.time()
        transport.send(peer, Tag("ping", 0, step), torch.zeros(1, device="cpu"), traffic=CONTROL)
        await transport.recv(peer, Tag("pong", 0, step), _ANSWER_S)
        trips.append(loop.time() - began_s)
    return min(trips) / 2


async def _answer_pings(transport: Transport, peer: int, first: int) -> None:
    for step in range(first, first + _PINGS):
        await transport.recv(peer, Tag("ping", 0, step), _ANSWER_S)
        transport.send(peer, Tag("pong", 0, step), torch.zeros(1, device="cpu"), traffic=CONTROL)


async def _send(transport: Transport, peer: int, first: int, seconds: float) -> float:
    """Send more and more at once, until that takes long enough; return the rate.

    It is that of the bytes by which the last transfer is larger than the one before: what each
    transfer costs by itself, and its slow start, are in both.
    """
    loop, size, step = asyncio.get_running_loop(), _FIRST_BYTES, first
    earlier = (0, 0.0)
    # Links that compress would be too fast for zeros.
    noise = torch.randint(0, 256, (_FIRST_BYTES,), dtype=torch.uint8, device="cpu")
    while True:
        payload = noise.repeat(size // _FIRST_BYTES)
        began_s = loop.time()
        await transport.send(peer, Tag("bulk", 0, step), payload).delivered()
        took_s = max(loop.time() - began_s, 1e-6)
        step += 1
        if took_s >= seconds or size == _BYTES_MAX:
            break
        earlier = (size, took_s)
        growth = min(max(1.25 * seconds / took_s, 2.0), _GROWTH_MAX)
        size = min(round(size * growth / _FIRST_BYTES) * _FIRST_BYTES, _BYTES_MAX)
    await transport.send(peer, Tag("bulk", 0, step), noise.new_zeros(1)).delivered()
    more, longer_s = size - earlier[0], took_s - earlier[1]
    return more / longer_s if longer_s > took_s / 4 else size / took_s


async def _take(transport: Transport, peer: int, first: int) -> None:
    """Take what the peer sends, up to the single byte that ends it."""
    for step in range(first, first + _STEPS):
        if (await transport.recv(peer, Tag("bulk", 0, step), _ANSWER_S)).numel() == 1:
            return
