"""A payload that travels beside its message's stream, on the data path: the writer and the reader.

The sender writes the manifest, and at once pushes as much as the receiver's last grant has room
for. The rest follows the "go", which frees that room again. When all bytes have left, the trailer
confirms that the transfer was not cancelled meanwhile: its memory may then have been overwritten.
Blocks go on while a broken stream is opened again.
"""

import asyncio
from dataclasses import dataclass

from torch import Tensor

from gossamer.cluster.transport.blocks import (
    DataPort,
    Manifest,
    pack_grant,
    pack_manifest,
    parse_grant,
    parse_manifest,
)
from gossamer.cluster.transport.copier import Copy
from gossamer.cluster.transport.data_path import Arrival, DataPath, Departure
from gossamer.cluster.transport.inbox import IncomingMessage
from gossamer.cluster.transport.route import FRAME_BYTES_MAX, Route
from gossamer.cluster.transport.stream import (
    WAITS,
    Counters,
    ReceivingStream,
    SendingStream,
    progress_s,
)
from gossamer.cluster.transport.wire import (
    DAMAGES,
    Reason,
    Refused,
    Reply,
    check_trailer,
    pack_trailer,
)


class PushWriter:
    """Pushes one payload; implements `sender.Writer`."""

    is_pushed = True

    def __init__(self, route: Route, data_path: DataPath) -> None:
        self.failure: Refused | None = None
        self._route = route
        self._data_path = data_path
        self._stream: SendingStream | None = None
        self._payload: Tensor | None = None
        self._manifest: Manifest | None = None
        self._departure: Departure | None = None
        self._ports: tuple[DataPort, ...] = ()  # to which it departs
        self._early_bytes = 0  # of the grant's room, until the receiver's "go"
        self._had_go = False
        self._is_ended = False
        self._has_left = asyncio.Future[None]()

    async def write(self, stream: SendingStream, payload: Tensor | Copy) -> None:
        """Write the manifest, begin to push, and write the trailer when all bytes have left."""
        self._stream = stream
        if self._manifest is None:
            if isinstance(payload, Copy) and payload.sharded is not None:
                payload = payload.sharded
            if isinstance(payload, Copy):
                payload = await payload.made(*stream.waiting)
            self._payload = payload
            self._manifest = self._data_path.manifest(stream.header, payload, self._route)
        frame = pack_manifest(self._manifest)
        if len(frame) > FRAME_BYTES_MAX:
            why = f"{len(self._manifest.lengths)} ranges are too many to list"
            self._fail(Refused(Reason.UNREACHABLE, why))
        if self.failure is not None:
            stream.cancel()
        await stream.put(frame)
        self._push_early(stream.header.num_bytes)
        while not (await asyncio.wait([self._has_left], timeout=stream.period_s))[0]:
            if self._departure is not None and self._departure.is_delayed():
                await stream.put(WAITS)
        await stream.put(pack_trailer(0))

    def note_reply(self, stream: SendingStream, reply: Reply) -> None:
        """See `Writer.note_reply`."""
        if reply.kind != "go":
            return
        grant = parse_grant(reply.grant)
        self._route.grant = grant
        self._had_go = True
        self._give_back()
        if self._departure is None:
            self._depart(1.0)
        elif grant.ports == self._ports:
            self._departure.release()
        else:
            self._fail(Refused(Reason.INTERRUPTED, "it has other data ports now"))

    def end_attempt(self) -> None:
        """See `Writer.end_attempt`."""
        self._stream = None

    def end(self) -> None:
        """See `Writer.end`."""
        self._is_ended = True
        self._give_back()
        if self._departure is not None:
            self._departure.end(self._had_go)
        self._departure = None
        self._payload = None

    def _push_early(self, num_bytes: int) -> None:
        route = self._route
        if self._departure is None and route.grant is not None and not self._is_ended:
            room = min(route.grant.room_bytes, self._data_path.bytes_before_go(route))
            if room > route.early_bytes:
                self._early_bytes = min(room - route.early_bytes, num_bytes)
                route.early_bytes += self._early_bytes
                self._depart(self._early_bytes / num_bytes)

    def _give_back(self) -> None:
        self._route.early_bytes -= self._early_bytes
        self._early_bytes = 0

    def _depart(self, share: float) -> None:
        if self._payload is not None and not self._is_ended:
            assert self._manifest is not None and self._route.grant is not None
            self._ports = self._route.grant.ports
            self._departure = self._data_path.push(
                self._manifest.token, self._payload, self._route, share, self._note_pushed
            )

    def _note_pushed(self, trouble: Refused | None) -> None:
        """See `OnPushed`."""
        if self._is_ended:
            return
        if trouble is None:
            self._has_left.set_result(None)
            return
        grant = self._route.grant
        has_other_ports = grant is None or grant.ports != self._ports
        if trouble.reason is Reason.UNREACHABLE and has_other_ports:
            trouble = Refused(Reason.INTERRUPTED, str(trouble))  # another process is there now
        self._fail(trouble)

    def _fail(self, why: Refused) -> None:
        self.failure = why
        self.end()
        if self._stream is not None:
            self._stream.cancel()


@dataclass(eq=False)
class PushReader:
    """Follows a pushed payload for one stream."""

    stream: ReceivingStream
    entry: IncomingMessage
    data_path: DataPath
    counters: Counters

    async def read(self) -> None:
        """Say "go", and return when the entry has the whole payload. Raises `Refused`."""
        arrival = await self._expect()
        trailer = asyncio.ensure_future(self._read_trailer())
        try:
            await self._follow(arrival, trailer)
            error = arrival.latest[0].error
            if error is None or error.reason in DAMAGES:
                check_trailer(_present(await trailer), 0)
        finally:
            if not trailer.cancel() and not trailer.cancelled():
                trailer.exception()  # the stream has ended, which its own task has seen too
        if error is not None:
            self.entry.drop_payload()
            self.entry.received = 0
            raise Refused(error.reason, str(error))  # its own traceback would keep the payload

    async def _expect(self) -> Arrival:
        """Read the manifest and say "go"; return a new arrival, or an earlier attempt's."""
        stream = self.stream
        entry = self.entry
        route = self.stream.route

        async def show_life() -> None:
            stream.watchdog.feed()
            await stream.reply(Reply("progress", entry.received))

        while (frame := await stream.read()) == WAITS:
            await show_life()
        manifest = parse_manifest(_present(frame), entry.header)
        route.bytes_under_way = manifest.bytes_under_way
        waiting = stream.period_s, show_life
        grant = await self.data_path.grant(route, waiting)
        arrival = entry.arrival
        if arrival is None or arrival.token != manifest.token:
            entry.drop_payload()
            entry.received = 0
            entry.checksum = 0
            payload, arrival = await self.data_path.expect(entry.header, manifest, route, waiting)
            entry.payload = payload
            entry.arrival = arrival
        await stream.reply(Reply("go", entry.received, stream.process_id, grant=pack_grant(grant)))
        return arrival

    async def _read_trailer(self) -> bytes | None:
        while (frame := await self.stream.read()) == WAITS:
            self.stream.watchdog.feed()
        return frame

    async def _follow(self, arrival: Arrival, trailer: asyncio.Future[bytes | None]) -> None:
        """Wait for all blocks, and report progress to the sender; a fast link needs no report."""
        stream = self.stream
        loop = asyncio.get_running_loop()
        reported_at = loop.time()
        while not (await asyncio.wait([arrival.over], timeout=progress_s(stream.period_s)))[0]:
            self._count(arrival)
            if trailer.done():
                _present(trailer.result())
            if stream.watchdog.fed_at > reported_at:
                reported_at = loop.time()
                await stream.reply(Reply("progress", self.entry.received))
        self._count(arrival)

    def _count(self, arrival: Arrival) -> None:
        progress, at = arrival.latest
        more = progress.moved_bytes - self.entry.received
        if more > 0:
            self.entry.received += more
            self.counters.bytes_received += more
            self.stream.watchdog.feed()
            self.stream.route.received.add(more, asyncio.get_running_loop().time())
            if self.stream.is_measured:
                self.stream.route.achieved.add(more, at - progress.seconds, at)


def _present(frame: bytes | None) -> bytes:
    if frame is None:
        raise Refused(Reason.INTERRUPTED, "the stream of a pushed payload ended early")
    return frame
