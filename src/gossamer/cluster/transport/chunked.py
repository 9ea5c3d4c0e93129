"""A payload that travels in its message's stream, in chunks: the writer and the reader.

The size of chunks follows the rate that the receiver confirms, so that a slow link still shows
progress. A payload begins with the size that the last one has shown to fit, as on a fast link it
has left before any confirmation. After a broken stream, the next one goes on where that has ended.
"""

import asyncio
import time
import zlib
from dataclasses import dataclass

import numpy as np
from torch import Tensor

from gossamer.cluster.transport.copier import Copy
from gossamer.cluster.transport.inbox import IncomingMessage
from gossamer.cluster.transport.pacing import Meter, RateLimiter, WriteTurn
from gossamer.cluster.transport.route import Route
from gossamer.cluster.transport.stream import WAITS, ReceivingStream, SendingStream, progress_s
from gossamer.cluster.transport.wire import (
    CHUNK_BYTES_MAX,
    EAGER_BYTES,
    Reason,
    Refused,
    Reply,
    check_trailer,
    chunk_of,
    is_finite_chunk,
    new_payload,
    pack_trailer,
)
from gossamer.core.tensors.values import raw_bytes

_LEAST_CHUNK_BYTES = 1 << 14  # a record of TLS, which is only read as a whole too
_CHUNKS_PER_REPLY = 2  # as the receiver sees progress in whole chunks only
_LEAST_PACED_BYTES = 1 << 10
_PACED_CHUNK_S = 0.01  # the duration of a chunk on a rate-limited link


def fitting_chunk_bytes(num_bytes: int, seconds: float, period_s: float) -> float:
    """Return the size of chunks that suits a link on which a payload has taken `seconds`."""
    chunk_s = _chunk_s(period_s)
    return num_bytes * chunk_s / max(seconds, chunk_s)


def _chunk_s(period_s: float) -> float:
    return progress_s(period_s) / _CHUNKS_PER_REPLY


class ChunkWriter:
    """Writes one payload in chunks; implements `sender.Writer`."""

    is_pushed = False
    failure: Refused | None = None

    def __init__(self, route: Route, limiter: RateLimiter) -> None:
        self._route = route
        self._limiter = limiter
        self._turn = WriteTurn(route.turn)
        self._eager_bytes = 0  # of the route's, until the receiver's "go"
        self._fitting_bytes = 0.0  # of a chunk, in this attempt

    async def write(self, stream: SendingStream, payload: Tensor | Copy) -> None:
        """Write the chunks that the receiver lacks, and the checksum of all."""
        try:
            if isinstance(payload, Copy):
                payload = await payload.made(*stream.waiting)
            if not stream.header.goes_first:
                await self._turn.take(*stream.waiting)
                self._fitting_bytes = self._route.chunk_bytes
                self._route.chunk_bytes = 0.0  # if the link is slower now, a retry begins small
            raw = raw_bytes(payload)
            if stream.header.retry:
                position = await stream.go
                checksum = await _checksum_until(raw, position)
            else:  # beginning before the receiver answers saves a round trip
                position = len(raw) if stream.header.goes_first else self._borrow(len(raw))
                checksum = await self._put(stream, raw[:position], 0)
            if position < len(raw):
                await stream.go
                checksum = await self._put(stream, raw[position:], checksum)
            await stream.put(pack_trailer(checksum))
        finally:
            self._turn.end()

    def note_reply(self, stream: SendingStream, reply: Reply) -> None:
        """See `Writer.note_reply`."""
        if reply.kind == "go":
            self._give_back()
        elif not stream.go.done():
            self._turn.end()  # there is no room for it, but perhaps for one behind it

    def end_attempt(self) -> None:
        """See `Writer.end_attempt`."""
        self._give_back()
        self._turn = WriteTurn(self._route.turn)

    def end(self) -> None:
        """Do nothing, as chunks end with their stream."""

    def _borrow(self, wanted: int) -> int:
        self._eager_bytes = min(wanted, EAGER_BYTES, self._route.eager_bytes)
        self._route.eager_bytes -= self._eager_bytes
        return self._eager_bytes

    def _give_back(self) -> None:
        self._route.eager_bytes += self._eager_bytes
        self._eager_bytes = 0

    async def _put(self, stream: SendingStream, raw: Tensor, checksum: int) -> int:
        """Send bytes, and return the updated checksum."""
        position = 0
        while position < raw.numel():
            end = min(raw.numel(), position + self._next_chunk_bytes(stream))
            await self._pace(stream, end - position)
            chunk = chunk_of(raw, position, end)
            checksum = zlib.crc32(chunk, checksum)
            await stream.put(chunk)
            position = end
        return checksum

    def _next_chunk_bytes(self, stream: SendingStream) -> int:
        """Return a size that fits the confirmed rate; writes are quick until buffers are full."""
        rate = self._route.sent.recent_bytes(asyncio.get_running_loop().time())
        fitting = max(rate * _chunk_s(stream.period_s), self._fitting_bytes, _LEAST_CHUNK_BYTES)
        paced = max(self._limiter.piece_bytes(_PACED_CHUNK_S), _LEAST_PACED_BYTES)
        return int(min(fitting, paced, CHUNK_BYTES_MAX))

    async def _pace(self, stream: SendingStream, num_bytes: int) -> None:
        """Wait until the rate limit lets `num_bytes` pass."""
        if self._limiter.rate is None or stream.header.goes_first:
            return
        loop = asyncio.get_running_loop()
        when = self._limiter.send(num_bytes, loop.time())
        while (left := when - loop.time()) > 0:
            await asyncio.sleep(min(left, stream.period_s))
            if left > stream.period_s:
                stream.watchdog.feed()  # this wait is our own, not a stall of the peer


async def _checksum_until(raw: Tensor, offset: int) -> int:
    """Return the checksum of the bytes that the receiver already has."""
    checksum = 0
    for start in range(0, min(offset, len(raw)), CHUNK_BYTES_MAX):
        checksum = zlib.crc32(chunk_of(raw, start, min(offset, start + CHUNK_BYTES_MAX)), checksum)
        await asyncio.sleep(0)
    return checksum


@dataclass(eq=False)
class ChunkReader:
    """Reads the chunks of one stream into its payload's memory.

    Args:
        connection: counts the payload on the stream's connection.
        was_held: the message has waited for room, while its first chunks arrived.
    """

    stream: ReceivingStream
    entry: IncomingMessage
    limiter: RateLimiter
    connection: Meter
    was_held: bool

    async def read(self) -> None:
        """Say "go", and return when the entry has the whole payload. Raises `Refused`."""
        stream = self.stream
        entry = self.entry
        if entry.payload is None or entry.arrival is not None:
            entry.drop_payload()  # it was pushed before, and blocks do not arrive in order
            entry.payload = new_payload(stream.header)
            entry.received = 0
        raw = raw_bytes(entry.payload)
        await stream.reply(Reply("go", entry.received, stream.process_id))
        await self._fill(raw)
        while (trailer := await stream.read()) == WAITS:  # for its turn, with an empty payload
            stream.watchdog.feed()
        if trailer is None:
            raise Refused(Reason.TRUNCATED, "the stream ended before its checksum")
        check_trailer(trailer, entry.checksum)

    async def _fill(self, raw: Tensor) -> None:
        """Read chunks, and report progress now and then, and when the bytes have doubled."""
        stream = self.stream
        entry = self.entry
        loop = asyncio.get_running_loop()
        reported_at = float("-inf")
        reported_bytes = 0
        measured_from = EAGER_BYTES if self.was_held else 0
        since = time.monotonic()
        total = entry.header.num_bytes
        while entry.received < total:
            chunk = await stream.read()
            if chunk is None:
                raise Refused(Reason.TRUNCATED, f"{entry.received} of {total} bytes")
            has_data = chunk != WAITS
            if has_data:
                await self._put(raw, chunk)
            now = time.monotonic()
            if has_data and entry.received > measured_from and stream.is_measured:
                stream.route.achieved.add(len(chunk), since, now)
            since = now
            stream.watchdog.feed()
            self.connection.add(len(chunk), loop.time())
            if not entry.header.goes_first:
                stream.route.received.add(len(chunk), loop.time())
            is_due = loop.time() - reported_at >= progress_s(stream.period_s)
            has_doubled = entry.received > 2 * reported_bytes
            if is_due or has_doubled:
                reported_at = loop.time()
                reported_bytes = entry.received
                await stream.reply(Reply("progress", entry.received))

    async def _put(self, raw: Tensor, chunk: bytes) -> None:
        """Check a chunk, and append it to the payload."""
        entry = self.entry
        header = entry.header
        start = entry.received
        end = entry.received + len(chunk)
        if len(chunk) > CHUNK_BYTES_MAX or end > header.num_bytes:
            raise Refused(Reason.SIZE, f"a chunk of {len(chunk)} bytes at {start}")
        raw.numpy()[start:end] = np.frombuffer(chunk, np.uint8)
        if header.traffic.is_checked and not is_finite_chunk(raw, start, end, header.dtype):
            raise Refused(Reason.NOT_FINITE, "the payload holds NaN or infinity")
        entry.checksum = zlib.crc32(chunk, entry.checksum)
        entry.received = end
        loop = asyncio.get_running_loop()
        wait_s = self.limiter.receive(len(chunk), loop.time()) - loop.time()
        if wait_s > 0:
            await asyncio.sleep(wait_s)
