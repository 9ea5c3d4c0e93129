"""The sending end of a stream: one message, from `send` to the receiver's verdict.

`Sending` keeps retries, withdrawal and verdict. The payload is left to a `Writer`.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

import grpc
from grpc import aio
from torch import Tensor

from gossamer.cluster.net.channels import cancellable
from gossamer.cluster.transport.chunked import ChunkWriter, fitting_chunk_bytes
from gossamer.cluster.transport.copier import Copy
from gossamer.cluster.transport.data_path import DataPath
from gossamer.cluster.transport.pacing import RateLimiter, Watchdog
from gossamer.cluster.transport.pushed import PushWriter
from gossamer.cluster.transport.route import Route
from gossamer.cluster.transport.stream import Counters, SendingStream
from gossamer.cluster.transport.wire import (
    NO_PROCESS_ID,
    NOT_PUSHED,
    Header,
    Reason,
    Refused,
    Reply,
    pack_header,
    parse_reply,
)
from gossamer.errors import CommError, LinkFailed, PayloadCorrupt, PayloadNotFinite, PeerLost
from gossamer.printing import printable

_log = logging.getLogger(__name__)

SERVICE = "gossamer.Transport"
MESSAGE = "Message"
BARE = "Bare"
WITHDRAW = "Withdraw"
TAKEN = b"T"  # this and the next answer a withdrawal
WITHDRAWN = b"W"

_BACKOFF_S = 0.05
_BACKOFF_MAX_S = 0.5

_UNWANTED = (Reason.LATE, Reason.WITHDRAWN, Reason.LIFE, Reason.CLOSING)
_PERMANENT = ("ssl_error_ssl", "certificate", "verification")

RPC_ERRORS = (aio.AioRpcError, aio.BaseError, asyncio.InvalidStateError)
"""The errors that gRPC raises for a stream that has ended."""


class Writer(Protocol):
    """The way of one payload to its receiver, across attempts.

    Attributes:
        failure: why it has given up, and broken its stream.
    """

    is_pushed: bool
    failure: Refused | None

    async def write(self, stream: SendingStream, payload: Tensor | Copy) -> None:
        """Write all frames after the header."""

    def note_reply(self, stream: SendingStream, reply: Reply) -> None:
        """Note a "go" or progress. Raises `Refused` if it is malformed."""

    def end_attempt(self) -> None:
        """Note that the stream has ended."""

    def end(self) -> None:
        """Let go of the payload, which its owner may write to at once."""


class _Broken(Exception):
    """An attempt ended without a verdict."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        # Retrying does not make a certificate fit.
        self.permanent = any(word in message.lower() for word in _PERMANENT)


@dataclass(frozen=True, slots=True)
class Sender:
    """The state that all messages of one transport share."""

    keepalive_s: float
    delay_s: float
    limiter: RateLimiter
    counters: Counters
    data_path: DataPath
    background: Callable[[asyncio.Task[None]], None]  # keeps a task until it is done


class Sending:
    """One message in flight; implements `Transfer`.

    Args:
        after: transfers that must have arrived or failed before this one starts. A receiver takes a
            message of a later round or step as proof that none of an earlier one will come; two
            connections, and retries, would otherwise let the later one arrive first.
    """

    def __init__(
        self,
        header: Header,
        payload: Tensor | Copy,
        route: Route,
        sender: Sender,
        *,
        after: Sequence[Sending] = (),
    ) -> None:
        self.header = header
        self._route = route
        self._sender = sender
        self._after = tuple(after)
        self._payload: Tensor | Copy | None = payload
        self._control = header.goes_first
        self._limiter = sender.limiter.unless(header.is_unlimited)
        self._is_bare = header.may_be_bare and isinstance(payload, Tensor) and not payload.item()
        self._writer = self._new_writer(is_pushed=sender.data_path.pushes(header, route))
        self._why_chunks: Refused | None = None  # of a push that has failed, until the peer answers
        loop = asyncio.get_running_loop()
        self._done: asyncio.Future[None] = loop.create_future()
        self._done.add_done_callback(_mark_read)
        self._watchdog: Watchdog | None = None
        self._is_attempting = False  # a stream is open
        self._attempted_at = 0.0
        self._begun = False
        self._withdrawing = False
        self.is_lost = False  # it has failed by itself, and its receiver would have wanted it
        self.is_written = False  # all bytes have left this process's memory in this attempt
        self._on_written: Callable[[], None] | None = None
        self._moved = -1  # bytes that the receiver has confirmed
        self._task = loop.create_task(self._run(), name=f"send {header.tag} to {route.worker}")
        sender.background(self._task)

    # ------------------------------------------------------------------------------ for its owner

    async def delivered(self) -> None:
        """See `Transfer.delivered`."""
        await asyncio.shield(self._done)

    def cancel(self) -> None:
        """See `Transfer.cancel`. `delivered` then tells whether the receiver had taken it."""
        self.abandon(
            LinkFailed(f"worker {self.header.sender} cancelled the transfer"), at_once=False
        )

    def abandon(self, error: CommError, *, at_once: bool = True) -> None:
        """Fail the transfer with `error`, and withdraw it unless the receiver has taken it.

        Unless `at_once`, the outcome stays open until the receiver has answered the withdrawal.
        """
        if self._done.done() and self._done.exception() is not None:
            return
        if not at_once and self._withdrawing:
            return
        self._task.cancel()
        self._fail_and_withdraw(error, at_once=at_once)

    def _fail_and_withdraw(self, error: CommError, *, at_once: bool) -> None:
        if self._done.done():  # it was accepted, but the withdrawal may still undo that
            self._done = asyncio.get_running_loop().create_future()
            self._done.add_done_callback(_mark_read)
        self._payload = None
        self._writer.end()
        may_have_arrived = self._begun and not isinstance(error, PeerLost)
        is_letter = self.header.note is not None  # which ends with its stream
        withdraws = may_have_arrived and not self._withdrawing and not is_letter
        if at_once or not withdraws:
            self._done.set_exception(error)
        if withdraws:
            self._withdrawing = True
            loop = asyncio.get_running_loop()
            self._sender.background(loop.create_task(self._withdraw(error)))

    async def settled(self) -> None:
        """Wait until the message has arrived or failed."""
        await asyncio.wait([self._done])

    def precedes(self, header: Header) -> bool:
        """Return whether `header` has a later round or step, with the same kind and receiver."""
        mine = self.header.tag
        other = header.tag
        return (
            self.header.receiver == header.receiver
            and mine.kind == other.kind
            and (mine.round_index, mine.step) < (other.round_index, other.step)
        )

    def when_done(self, callback: Callable[[Sending], None]) -> None:
        """Call `callback` when the transfer's task has ended."""
        self._task.add_done_callback(lambda _: callback(self))

    def when_written(self, callback: Callable[[], None]) -> None:
        """Call `callback` in each attempt, when all bytes have left this process's memory."""
        self._on_written = callback

    @property
    def is_done(self) -> bool:
        """Return whether the message has arrived or failed."""
        return self._done.done()

    # ------------------------------------------------------------------------------- its own task

    async def _run(self) -> None:
        try:
            for earlier in self._after:
                await earlier.settled()
            self._after = ()
            async with self._route.slots[self._control]:
                await self._deliver()
        except CommError as error:
            _log.debug("%s to %s has failed: %s", self.header.tag, self._route.name, error)
            self.is_lost = not (isinstance(error, Refused) and error.reason in _UNWANTED)
            if not self._done.done():
                self._done.set_exception(error)
        else:
            if not self._done.done():
                self._sender.counters.delivered += 1
                self._done.set_result(None)
        finally:
            self._payload = None
            self._writer.end()
            if not self._done.done() and not self._withdrawing:
                self._done.set_exception(LinkFailed("the transport was closed"))

    async def _deliver(self) -> None:
        """Retry until there is a verdict, or nothing has moved for the keepalive."""
        task = asyncio.current_task()
        assert task is not None
        watchdog = Watchdog(self._sender.keepalive_s, task.cancel, self._is_excused)
        self._watchdog = watchdog
        trouble = "it does not answer"
        backoff = _BACKOFF_S
        try:
            while True:
                had_detour = self._route.has_detour
                try:
                    with cancellable():
                        verdict = await self._attempt()
                    if verdict.reason in NOT_PUSHED and self._writer.is_pushed:
                        self._writer.failure = Refused(verdict.reason, verdict.text)
                    elif verdict.reason is not Reason.GONE or verdict.kind == "accepted":
                        break
                    trouble = verdict.text  # if GONE, it may not know yet that we are back
                except _Broken as broken:
                    trouble = str(broken)
                    is_rerouted = self._route.has_detour != had_detour  # the old path has failed
                    if broken.permanent and not (is_rerouted or self._route.may_be_stranger):
                        raise LinkFailed(
                            f"{self._route.label} has an unexpected certificate, or does not "
                            f"trust ours: {self._route.why_unreached() or trouble}"
                        ) from None
                _log.debug("retrying %s to %s: %s", self.header.tag, self._route.name, trouble)
                if self._writer.failure is not None:
                    self._start_over(self._writer.failure)
                    if not self._writer.is_pushed:
                        continue  # at once: only during an attempt is a stall excused
                await asyncio.sleep(backoff)
                backoff = min(2 * backoff, _BACKOFF_MAX_S)
        except asyncio.CancelledError:
            if not watchdog.tripped or self._done.done():
                raise
            task.uncancel()
            error = LinkFailed(self._failure(trouble))
            self._fail_and_withdraw(error, at_once=True)
            raise error from None
        finally:
            watchdog.stop()
        await asyncio.sleep(self._sender.delay_s)
        if verdict.kind == "refused":
            raise error_of(verdict.reason, f"{self._route.label}: {verdict.text}")

    def _new_writer(self, *, is_pushed: bool) -> Writer:
        if is_pushed:
            return PushWriter(self._route, self._sender.data_path)
        return ChunkWriter(self._route, self._limiter)

    def _start_over(self, failure: Refused) -> None:
        """Send a payload from its first byte, after a push has failed. Raises a final failure."""
        if failure.reason not in NOT_PUSHED:
            raise failure
        self._writer.end()
        self._writer = self._new_writer(is_pushed=failure.reason is Reason.INTERRUPTED)
        if not self._writer.is_pushed:
            self._why_chunks = failure
            self._moved = -1

    def _is_excused(self, fed_at: float) -> bool:
        """Return whether to keep waiting. Between attempts, answered pings are no reason to."""
        if self._is_attempting:
            return self._route.is_slow(fed_at)
        return self._route.is_moving(fed_at)

    def _failure(self, trouble: str) -> str:
        return (
            f"nothing moved from worker {self.header.sender} to {self._route.label} for "
            f"{self._route.keepalive.seconds:.3g} s: {self._route.why_unreached() or trouble}"
        )

    async def _attempt(self) -> Reply:
        """Send the message once and return the verdict. Raises `_Broken` without one."""
        channel = self._route.channel(self._control)
        if channel is None:
            raise _Broken(f"no address is known for {self._route.label}")
        header = replace(
            self.header,
            receiver_process_id=self._route.process_id,
            retry=self._begun,
            is_pushed=self._writer.is_pushed,
        )
        if self._begun:
            self._sender.counters.retries += 1
        self._begun = True
        self.is_written = False
        self._is_attempting = True
        self._attempted_at = asyncio.get_running_loop().time()
        send = self._call if self._is_bare else self._stream
        try:
            return await send(channel, header)
        except RPC_ERRORS as error:
            raise _Broken(_describe(error)) from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling() == 0:  # the call was cancelled, not we
                who = "the receiver" if self._writer.failure is None else "a failed push"
                raise _Broken(f"{who} ended the stream") from None
            raise
        finally:
            self._is_attempting = False

    async def _call(self, channel: aio.Channel, header: Header) -> Reply:
        """Send a bare letter in one call, which costs both ends much less than a stream."""
        frame = pack_header(header)
        counters = self._sender.counters
        self._limiter.charge(len(frame), self._attempted_at)
        method: aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
            f"/{SERVICE}/{BARE}"
        )
        call = method(frame)
        counters.bytes_sent += len(frame)
        if channel.get_state() is grpc.ChannelConnectivity.READY:
            self._note_written()
        frame = await call
        counters.bytes_received += len(frame)
        try:
            reply = parse_reply(frame)
        except Refused as refused:
            raise LinkFailed(f"{self._route.label}: {refused}") from None
        if reply.kind != "go":
            return reply
        self._note_peer(reply)
        return Reply("accepted")

    async def _stream(self, channel: aio.Channel, header: Header) -> Reply:
        method: aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(
            f"/{SERVICE}/{MESSAGE}"
        )
        call: aio.StreamStreamCall[bytes, bytes] = method()
        assert self._watchdog is not None
        put = partial(self._put, call)
        period_s = self._sender.keepalive_s / 4
        stream = SendingStream(header, put, call.cancel, self._watchdog, period_s)
        writer = asyncio.get_running_loop().create_task(self._write(stream))
        verdict: Reply | None = None
        try:
            verdict = await self._read(call, stream)
            if verdict.kind == "accepted":
                self._confirm(header.num_bytes)
                self._note_accepted(stream)
                self._sender.background(asyncio.get_running_loop().create_task(_hang_up(call)))
            return verdict
        finally:
            writer.cancel()
            if verdict is None or verdict.kind != "accepted":
                call.cancel()
            if not writer.done():
                await asyncio.wait([writer])
            self._writer.end_attempt()
            failure = None if writer.cancelled() else writer.exception()
            if failure is not None:
                raise failure

    async def _read(self, call: aio.StreamStreamCall[bytes, bytes], stream: SendingStream) -> Reply:
        """Read replies, and return the verdict."""
        while True:
            frame = await call.read()
            if not isinstance(frame, bytes):
                reason = printable(await call.details() or "no reason")
                raise _Broken(f"the stream ended early: {reason}")
            self._sender.counters.bytes_received += len(frame)
            try:
                reply = parse_reply(frame)
                if reply.kind in ("accepted", "refused"):
                    return reply
                self._writer.note_reply(stream, reply)
            except Refused as refused:
                raise LinkFailed(f"{self._route.label}: {refused}") from None
            if reply.kind == "go":
                self._note_go(stream, reply)
                if reply.num_bytes <= self._moved:
                    continue  # a connection that breaks again and again moves nothing
            self._confirm(reply.num_bytes)
            stream.watchdog.feed()

    def _note_peer(self, reply: Reply) -> None:
        now = asyncio.get_running_loop().time()
        self._route.threshold.note_round_trip(now - self._attempted_at)
        if self._route.process_id == NO_PROCESS_ID:
            self._route.process_id = reply.process_id

    def _note_go(self, stream: SendingStream, reply: Reply) -> None:
        self._note_peer(reply)
        if not stream.go.done():
            stream.go.set_result(reply.num_bytes)
        if self._why_chunks is not None:  # the peer is alive, so its data port is at fault
            self._sender.data_path.fall_back(self._route, self._why_chunks)
            self._why_chunks = None

    def _note_accepted(self, stream: SendingStream) -> None:
        """Note what an accepted message says about the path."""
        now = asyncio.get_running_loop().time()
        route = self._route
        num_bytes = self.header.num_bytes
        if self._writer.is_pushed:
            self._sender.data_path.note_delivered(num_bytes, route)
        elif not (self._control or route.keepalive.has_full_queue):  # no push is faster there
            seconds = now - self._attempted_at
            route.threshold.note_chunks(seconds, now)
            if not stream.header.retry:  # which may have sent only a rest
                route.chunk_bytes = fitting_chunk_bytes(num_bytes, seconds, stream.period_s)

    def _confirm(self, num_bytes: int) -> None:
        """Record that the receiver has `num_bytes` of the payload."""
        if not self._control:
            now = asyncio.get_running_loop().time()
            self._route.sent.add(num_bytes - max(self._moved, 0), now)
        if self._writer.is_pushed:
            self._sender.counters.bytes_sent += max(num_bytes - max(self._moved, 0), 0)
        self._moved = max(self._moved, num_bytes)

    async def _write(self, stream: SendingStream) -> None:
        """Write header, payload and trailer. Errors of the stream are left to `_read`."""
        payload = self._payload
        if payload is None:
            return  # abandoned before this attempt began
        try:
            await stream.put(pack_header(stream.header))
            await self._writer.write(stream, payload)
            self._note_written()
        except RPC_ERRORS:
            pass  # `_read` has the reason, or the verdict that made the receiver hang up

    def _note_written(self) -> None:
        self.is_written = True
        if self._on_written is not None:
            self._on_written()

    async def _put(self, call: aio.StreamStreamCall[bytes, bytes], frame: bytes) -> None:
        """Write a frame."""
        if self._control:
            self._limiter.charge(len(frame), asyncio.get_running_loop().time())
        await call.write(frame)
        self._sender.counters.bytes_sent += len(frame)

    async def _withdraw(self, error: CommError) -> None:
        """Withdraw the message at the receiver, and settle the transfer by its answer."""
        taken = False
        try:
            taken = await self._ask_withdrawal()
        finally:
            if taken and not self._done.done():
                self._done.set_result(None)
            if not self._done.done():
                self._done.set_exception(error)

    async def _ask_withdrawal(self) -> bool:
        """Return whether the receiver had taken the message; False after a silent keepalive."""
        frame = pack_header(self.header)
        loop = asyncio.get_running_loop()
        until = loop.time() + self._route.keepalive.seconds
        backoff = _BACKOFF_S
        while (left := until - loop.time()) > 0:
            channel = self._route.channel(True)
            if channel is None:
                return False
            try:
                method: aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
                    f"/{SERVICE}/{WITHDRAW}"
                )
                return await method(frame, timeout=left) == TAKEN
            except aio.AioRpcError as error:
                if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL):
                    return False
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, _BACKOFF_MAX_S)
        return False


def error_of(reason: Reason, message: str) -> CommError:
    """Return the error that both ends raise for a refusal."""
    if reason is Reason.NOT_FINITE:
        return PayloadNotFinite(message)
    if reason is Reason.CHECKSUM:
        return PayloadCorrupt(message)
    return Refused(reason, message)


async def _hang_up(call: aio.StreamStreamCall[bytes, bytes]) -> None:
    """Let a stream whose verdict is known end by itself; cancelling it would be logged there."""
    await call.code()


def _describe(error: BaseException) -> str:
    if isinstance(error, aio.AioRpcError):
        return printable(error.details() or error.code().name)
    return str(error) or type(error).__name__


def _mark_read(future: asyncio.Future[None]) -> None:
    """Mark a failure as retrieved: a method may choose not to await a transfer."""
    if not future.cancelled():
        future.exception()
