"""The receiving end of a stream: check the header, wait for room, get the payload, and reply."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import torch
from grpc import aio
from torch import Tensor

from gossamer.cluster.net.certs import label_of
from gossamer.cluster.net.channels import (
    caller_of,
    common_name_of,
)
from gossamer.cluster.net.keepalive import CONNECT_KEEPALIVES, STALL_KEEPALIVES, grown
from gossamer.cluster.net.validity import why_revoked
from gossamer.cluster.transport.chunked import ChunkReader
from gossamer.cluster.transport.copier import Copier, Copy
from gossamer.cluster.transport.data_path import DataPath
from gossamer.cluster.transport.inbox import Inbox, IncomingMessage, RetryWait, refusal_of
from gossamer.cluster.transport.letters import LetterInbox
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import Meter, RateLimiter, Watchdog
from gossamer.cluster.transport.pushed import PushReader
from gossamer.cluster.transport.route import Route
from gossamer.cluster.transport.sender import (
    RPC_ERRORS,
    TAKEN,
    WITHDRAWN,
    error_of,
)
from gossamer.cluster.transport.stream import Counters, ReceivingStream
from gossamer.cluster.transport.wire import (
    NO_PROCESS_ID,
    NOT_PUSHED,
    ORDINARY,
    Header,
    Reason,
    Refused,
    Reply,
    pack_reply,
    parse_header,
)
from gossamer.notices import notify

_WARNINGS_MAX = 1000  # distinct warnings of one process
_STREAMS_SLACK = 64
_RETRIED = (Reason.TRUNCATED, *NOT_PUSHED)  # a broken connection looks like the first
# Each side has tunnels of its own, so a sender may notice much later that a relay has vanished.
_REROUTE_KEEPALIVES = STALL_KEEPALIVES + 2 * CONNECT_KEEPALIVES

Context = aio.ServicerContext[bytes, bytes]
Box = Inbox | LetterInbox


class _Stream:
    """The task that serves one message, which the inbox may end."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        self.stopped = self._is_opening = self._is_open = False

    def stop(self) -> None:
        self.stopped = True
        if not self._is_opening:
            self.task.cancel()

    async def write(self, reply: Awaitable[None]) -> None:
        """Write a reply. The first is not cancelled, as gRPC would then repeat its headers."""
        self._is_opening, self._is_open = not self._is_open, True
        try:
            await reply
        finally:
            self._is_opening = False
        if self.stopped:
            self.task.cancel()
            await asyncio.sleep(0)


@dataclass(eq=False)
class Receiver:
    """Serves the streams that peers open to one worker.

    Args:
        name_of: returns the certificate name for a peer id.
        route_to: returns the connections to a peer.
        copier: puts payloads on the worker's device; None: they stay in host memory.
    """

    worker: int
    run_id: str
    process_id: bytes
    limits: Limits
    inbox: Box
    letter_inbox: Box
    limiter: RateLimiter
    delay_s: float
    counters: Counters
    secure: bool
    name_of: Callable[[int], str]
    route_to: Callable[[int], Route]
    data_path: DataPath
    copier: Copier | None = None
    # Payload by connection, while it has streams: a header may wait behind it.
    _connections: WeakValueDictionary[str, Meter] = field(default_factory=WeakValueDictionary)
    _streams: dict[int, int] = field(default_factory=dict)  # by sender
    _warned: set[tuple[Reason, str]] = field(default_factory=set)  # membership tests only

    # ------------------------------------------------------------------------------------- streams

    async def message(self, _: Any, context: Context) -> None:
        """Handle the stream of one message or letter."""
        stream = _Stream()
        entry: IncomingMessage | None = None
        sender = -1
        box = self.inbox
        connection = self._connections.setdefault(context.peer(), Meter())
        try:
            try:
                header = await self._header(context, connection)
                sender = header.sender
                self._streams[sender] = self._streams.get(sender, 0) + 1
                if self._streams[sender] > 2 * (self.limits.streams_max + _STREAMS_SLACK):
                    raise Refused(Reason.CROWDED, "too many messages at a time")
                box = self._box_of(header)
                entry = box.offer(header)
                if entry.is_coming:
                    entry.stop = stream.stop
                    await self._take(box, entry, context, stream, header)
                await self._reply(context, Reply("accepted"))
            except Refused as refused:
                await self._refuse(context, box, entry, stream, refused)
            except asyncio.CancelledError:
                if not stream.stopped or entry is None:
                    raise
                stream.task.uncancel()
                if entry.error is not None:  # else the sender has opened another stream for it
                    await self._refuse(context, box, entry, stream, refusal_of(entry))
        except (asyncio.CancelledError, *RPC_ERRORS) as error:
            if entry is not None and entry.stop == stream.stop:
                self._await_retry(box, entry)
            if isinstance(error, asyncio.CancelledError):
                raise
        finally:
            if sender >= 0:
                self._streams[sender] -= 1

    async def bare_letter(self, request: bytes, context: Context) -> bytes:
        """Handle a letter that is only a header, and return the reply."""
        self.counters.bytes_received += len(request)
        reply = Reply("go", 0, self.process_id)
        try:
            header = self._checked_header(request, context)
            if not header.may_be_bare or header.is_pushed:
                raise Refused(Reason.MALFORMED, "a message that needs a stream has none")
            if self.delay_s:
                await asyncio.sleep(self.delay_s)
            entry = self.letter_inbox.offer(header)
            if entry.is_coming:
                entry.payload = torch.zeros(header.shape, dtype=header.dtype, device="cpu")
                self.letter_inbox.complete(entry)
                self.counters.taken_in += 1
        except Refused as refused:
            self._count_refusal(refused, context)
            reply = Reply("refused", reason=refused.reason, text=str(refused))
        frame = pack_reply(reply)
        self.counters.bytes_sent += len(frame)
        return frame

    async def withdraw(self, request: bytes, context: Context) -> bytes:
        """Handle a withdrawal, and answer whether the message was taken before."""
        try:
            header = self._checked_header(request, context)
        except Refused as refused:
            self._count_refusal(refused, context)
            return WITHDRAWN
        self.counters.bytes_received += len(request)
        return TAKEN if self._box_of(header).withdraw(header) else WITHDRAWN

    def _await_retry(self, box: Box, entry: IncomingMessage) -> None:
        route = self.route_to(entry.header.sender)
        keepalives = _REROUTE_KEEPALIVES if route.has_intermediary else 1
        box.broken(entry, RetryWait(keepalives * route.keepalive.seconds, route.is_restored_soon))

    def _box_of(self, header: Header) -> Box:
        return self.inbox if header.note is None else self.letter_inbox

    async def _header(self, context: Context, connection: Meter) -> Header:
        loop = asyncio.get_running_loop()
        timeout_s = self.limits.header_timeout
        try:
            async with asyncio.timeout(None) as timeout:
                watchdog = Watchdog(
                    timeout_s,
                    lambda: timeout.reschedule(loop.time()),
                    lambda since: loop.time() - max(since, connection.moved_at) < grown(timeout_s),
                )
                try:
                    frame = await context.read()
                finally:
                    watchdog.stop()
        except TimeoutError:
            raise Refused(Reason.SLOW, "no header in time") from None
        if not isinstance(frame, bytes):
            if context.cancelled():
                raise Refused(Reason.WITHDRAWN, "its sender withdrew it before it was sent")
            raise Refused(Reason.TRUNCATED, "the stream ended before its header")
        self.counters.bytes_received += len(frame)
        return self._checked_header(frame, context)

    def _label(self, peer_id: int) -> str:
        return label_of(self.name_of(peer_id))

    def _checked_header(self, frame: bytes, context: Context) -> Header:
        """Return the header in a frame, if this worker accepts it. Raises `Refused`."""
        header = parse_header(frame)
        if header.run_id != self.run_id:
            raise Refused(
                Reason.RUN, f"run {header.run_id!r} has reached run {self.run_id!r}; end the older"
            )
        name = common_name_of(context)
        if self.secure and name != self.name_of(header.sender):
            raise Refused(Reason.IDENTITY, f"{name!r} sent as {self._label(header.sender)}")
        caller = caller_of(context)
        if caller is not None and caller.edition < self.route_to(header.sender).edition:
            raise Refused(Reason.IDENTITY, why_revoked(name))
        if header.receiver != self.worker or header.sender == self.worker:
            raise Refused(
                Reason.IDENTITY,
                f"a message from {self._label(header.sender)} to {self._label(header.receiver)} "
                f"reached {self._label(self.worker)}; are the addresses right?",
            )
        if header.receiver_process_id not in (NO_PROCESS_ID, self.process_id):
            raise Refused(Reason.LIFE, f"worker {self.worker} has started again")
        return header

    async def _take(
        self, box: Box, entry: IncomingMessage, context: Context, stream: _Stream, attempt: Header
    ) -> None:
        """Receive the rest of a payload and deliver it to its box.

        Args:
            attempt: the header of this stream; the entry has that of the first.
        """
        # Not with the header's other checks: the entry has to fail, so that the wait for it ends.
        if attempt.num_bytes > self.limits.payload_max:
            raise Refused(
                Reason.SIZE,
                f"a message ({attempt.tag.kind}) has {attempt.num_bytes} bytes; at most "
                f"{self.limits.payload_max:.0f} are taken. Send it in parts, or raise the method's "
                f"`payload_vectors_max`",
            )

        def reply(answer: Reply) -> Awaitable[None]:
            return stream.write(self._reply(context, answer))

        period_s = self.limits.keepalive / 4
        was_held = False  # a sender that must wait learns it at once, and can send other messages
        while not await box.admit(entry, period_s if was_held else 0.0):
            await reply(Reply("progress", entry.received))
            was_held = True
        if entry.error is not None:
            raise refusal_of(entry)
        stalled = Refused(Reason.SLOW, f"nothing came for {self.limits.keepalive:g} s")
        route = self.route_to(entry.header.sender)
        route.answers()  # connects, so that the answer is known if this transfer stalls
        watchdog = Watchdog(self.limits.keepalive, lambda: box.fail(entry, stalled), route.is_slow)
        read = partial(self._read, context)
        end = ReceivingStream(attempt, route, read, reply, watchdog, period_s, self.process_id)
        try:
            if attempt.is_pushed:
                await PushReader(end, entry, self.data_path, self.counters).read()
            else:
                self.data_path.note_chunks(attempt, self._label(attempt.sender))
                connection = self._connections.setdefault(context.peer(), Meter())
                limiter = self.limiter.unless(attempt.is_unlimited)
                await ChunkReader(end, entry, limiter, connection, was_held).read()
        finally:
            watchdog.stop()
        await asyncio.sleep(self.delay_s)
        if self.copier is not None and entry.payload is not None:
            copy = self.copier.incoming(entry.payload, is_letter=attempt.note is not None)
            await self._move_to_device(entry, copy, context)
        box.complete(entry)
        self.counters.taken_in += 1

    async def _move_to_device(
        self, entry: IncomingMessage, copy: Tensor | Copy, context: Context
    ) -> None:
        """Replace a payload by its copy on the device; its sender waits for the verdict."""
        if isinstance(copy, Copy):
            sign = Reply("progress", entry.received)
            copy = await copy.made(self.limits.keepalive / 4, lambda: self._reply(context, sign))
        if entry.is_coming:
            entry.payload = copy

    async def _read(self, context: Context) -> bytes | None:
        frame = await context.read()
        if not isinstance(frame, bytes):
            return None
        self.counters.bytes_received += len(frame)
        return frame

    # ------------------------------------------------------------------------------------- answers

    async def _reply(self, context: Context, reply: Reply) -> None:
        frame = pack_reply(reply)
        self.counters.bytes_sent += len(frame)
        await context.write(frame)

    async def _refuse(
        self,
        context: Context,
        box: Box,
        entry: IncomingMessage | None,
        stream: _Stream,
        refused: Refused,
    ) -> None:
        """Report a refusal to the sender and to the waiting task, and log it once."""
        self._count_refusal(refused, context)
        if entry is not None and entry.stop == stream.stop:
            entry.stop = None
            if refused.reason in _RETRIED:
                self._await_retry(box, entry)
            else:
                box.fail(entry, error_of(refused.reason, str(refused)))
        await self._reply(context, Reply("refused", reason=refused.reason, text=str(refused)))
        # A stream that ends while its sender writes shows there as an error and hides the verdict:
        # give it a moment to read that and hang up.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.limits.keepalive / 4):
                while isinstance(await context.read(), bytes):
                    pass

    def _count_refusal(self, refused: Refused, context: Context) -> None:
        kind = refused.reason.name.lower()
        self.counters.refused[kind] = self.counters.refused.get(kind, 0) + 1
        if refused.reason in ORDINARY or refused.reason in _RETRIED:
            return
        peer = common_name_of(context) or context.peer().rpartition(":")[0]
        if (refused.reason, peer) not in self._warned and len(self._warned) < _WARNINGS_MAX:
            self._warned.add((refused.reason, peer))
            notify(
                "message_refused",
                f"{self._label(self.worker)} refused a message from {peer} ({kind}): {refused}. "
                f"Repeats are not shown",
            )
