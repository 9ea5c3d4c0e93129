"""The sending end of a stream: one message, from `send` to the receiver's verdict.

The size of chunks follows the rate that the receiver confirms, so that a slow link still shows
progress.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import grpc
from grpc import aio
from torch import Tensor

from gossamer.cluster.net.channels import cancellable
from gossamer.cluster.transport.copier import Copy
from gossamer.cluster.transport.data_path import DataPath, Loan, Waiting
from gossamer.cluster.transport.pacing import RateLimiter, Turn, Watchdog
from gossamer.cluster.transport.pieces import pack_manifest
from gossamer.cluster.transport.route import Route
from gossamer.cluster.transport.wire import (
    CHUNK_BYTES_MAX,
    EAGER_BYTES,
    NO_PROCESS_ID,
    Header,
    Reason,
    Refused,
    Reply,
    chunk_of,
    pack_header,
    pack_trailer,
    parse_reply,
)
from gossamer.errors import CommError, LinkFailed, PayloadCorrupt, PayloadNotFinite, PeerLost
from gossamer.utils.tensors import raw_bytes

_log = logging.getLogger(__name__)

SERVICE = "gossamer.Transport"
MESSAGE, WITHDRAW = "Message", "Withdraw"
TAKEN, WITHDRAWN = b"T", b"W"  # the answers to a withdrawal
WAITS = b""  # an empty chunk: the sender is alive, but copies the payload or waits its turn

_LEAST_CHUNK_BYTES = 1 << 14  # a record of TLS, which is only read as a whole too
_CHUNK_S = 0.125  # a chunk takes about so long, as the receiver sees progress in whole chunks only
_LEAST_PACED_BYTES = 1 << 10
_PACED_PIECE_S = 0.01  # the duration of a piece on a rate-limited link
_BACKOFF_S, _BACKOFF_MAX_S = 0.05, 0.5

_PERMANENT = ("ssl_error_ssl", "certificate", "verification")

RPC_ERRORS = (aio.AioRpcError, aio.BaseError, asyncio.InvalidStateError)
"""The errors that gRPC raises for a stream that has ended."""


@dataclass
class Counters:
    """Counts of a transport's work so far.

    Args:
        bytes_sent, bytes_received: frames handed to and taken from gRPC, headers and replies
            included, and lent bytes that were fetched; TLS and framing add up to half a percent.
        delivered, taken_in: messages accepted by others, and accepted here.
        retries: attempts after a connection broke, or a lent payload could not be fetched.
        refused: messages that were refused here, by reason.
    """

    bytes_sent: int = 0
    bytes_received: int = 0
    delivered: int = 0
    taken_in: int = 0
    retries: int = 0
    refused: dict[str, int] = field(default_factory=dict)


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
        self._is_lent = sender.data_path.lends(header, route)
        self._loan: Loan | None = None  # it outlasts a stream that breaks
        loop = asyncio.get_running_loop()
        self._done: asyncio.Future[None] = loop.create_future()
        self._done.add_done_callback(_mark_read)
        self._watchdog: Watchdog | None = None
        self._is_attempting = False  # a stream is open
        self._attempted_at = 0.0
        self._begun = self._withdrawing = False
        self.is_written = False  # all bytes have left this process's memory in this attempt
        self._on_written: Callable[[], None] | None = None
        self._moved = -1  # bytes that the receiver has confirmed
        self._borrowed = 0
        self._go: asyncio.Future[int] | None = None  # the offset to send from
        self._turn: Turn | None = None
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
        self._end_loan()
        withdraws = self._begun and not self._withdrawing and not isinstance(error, PeerLost)
        withdraws = withdraws and self.header.note is None  # a letter ends with its stream
        if at_once or not withdraws:
            self._done.set_exception(error)
        if withdraws:
            self._withdrawing = True
            loop = asyncio.get_running_loop()
            self._sender.background(loop.create_task(self._withdraw(error)))

    def _end_loan(self) -> None:
        if self._loan is not None:
            self._loan.end()
            self._loan = None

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
            if not self._done.done():
                self._done.set_exception(error)
        else:
            if not self._done.done():
                self._sender.counters.delivered += 1
                self._done.set_result(None)
        finally:
            self._payload = None
            self._end_loan()
            if not self._done.done() and not self._withdrawing:
                self._done.set_exception(LinkFailed("the transport was closed"))

    async def _deliver(self) -> None:
        """Retry until there is a verdict, or nothing has moved for the keepalive."""
        task = asyncio.current_task()
        assert task is not None
        watchdog = self._watchdog = Watchdog(
            self._sender.keepalive_s, task.cancel, self._is_excused
        )
        trouble = "it does not answer"
        backoff = _BACKOFF_S
        try:
            while True:
                try:
                    with cancellable():
                        verdict = await self._attempt()
                    if verdict.reason is Reason.UNREACHABLE and self._is_lent:
                        self._fall_back(verdict.text)
                        watchdog.feed()
                        continue
                    if verdict.reason is not Reason.GONE or verdict.kind == "accepted":
                        break
                    trouble = verdict.text  # it may not know yet that we are back
                except _Broken as broken:
                    trouble = str(broken)
                    if broken.permanent and not self._route.may_be_stranger:
                        raise LinkFailed(
                            f"worker {self._route.worker} is not whom our certificates expect, or "
                            f"does not trust ours: {self._route.why_unreached() or trouble}"
                        ) from None
                _log.debug("retrying %s to %s: %s", self.header.tag, self._route.name, trouble)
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
            raise error_of(verdict.reason, f"worker {self._route.worker}: {verdict.text}")

    def _fall_back(self, why: str) -> None:
        """Send the payload in chunks from now on, from its first byte."""
        self._sender.data_path.fall_back(self._route, why)
        self._is_lent = False
        self._end_loan()
        self._moved = -1

    def _is_excused(self, fed_at: float) -> bool:
        """Return whether to keep waiting. Between attempts, answered pings are no reason to."""
        return self._route.is_slow(fed_at) if self._is_attempting else self._route.is_moving()

    def _failure(self, trouble: str) -> str:
        return (
            f"nothing moved from worker {self.header.sender} to worker {self._route.worker} for "
            f"{self._sender.keepalive_s:g} s: {self._route.why_unreached() or trouble}"
        )

    async def _attempt(self) -> Reply:
        """Send the message on one stream and return the verdict. Raises `_Broken` without one."""
        channel = self._route.channel(self._control)
        if channel is None:
            raise _Broken(f"no address is known for worker {self._route.worker}")
        header = replace(
            self.header,
            receiver_process_id=self._route.process_id,
            retry=self._begun,
            is_lent=self._is_lent,
        )
        self._sender.counters.retries += self._begun
        self._go = asyncio.get_running_loop().create_future()
        self._begun = True
        self.is_written = False
        method: aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(
            f"/{SERVICE}/{MESSAGE}"
        )
        call: aio.StreamStreamCall[bytes, bytes] = method()
        writer = asyncio.get_running_loop().create_task(self._write(call, header))
        verdict: Reply | None = None
        self._is_attempting = True
        self._attempted_at = asyncio.get_running_loop().time()
        try:
            verdict = await self._read(call)
            if verdict.kind == "accepted":
                self._confirm(header.num_bytes)
                self._learn_from(verdict)
                self._sender.background(asyncio.get_running_loop().create_task(_hang_up(call)))
            return verdict
        except RPC_ERRORS as error:
            raise _Broken(_describe(error)) from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling() == 0:  # the call was cancelled, not we
                raise _Broken("the receiver ended the stream") from None
            raise
        finally:
            self._is_attempting = False
            writer.cancel()
            if verdict is None or verdict.kind != "accepted":
                call.cancel()
            await asyncio.wait([writer])
            self._give_back()
            if not writer.cancelled() and (failure := writer.exception()) is not None:
                raise failure

    async def _read(self, call: aio.StreamStreamCall[bytes, bytes]) -> Reply:
        """Read replies, and return the verdict."""
        assert self._watchdog is not None and self._go is not None
        while True:
            frame = await call.read()
            if not isinstance(frame, bytes):
                raise _Broken(f"the stream ended early: {await call.details() or 'no reason'}")
            self._sender.counters.bytes_received += len(frame)
            try:
                reply = parse_reply(frame)
            except Refused as refused:
                raise LinkFailed(f"worker {self._route.worker}: {refused}") from None
            if reply.kind in ("accepted", "refused"):
                return reply
            if reply.kind == "fetched" and self._loan is not None:
                self._loan.is_read.set()
            if reply.kind == "go":
                now = asyncio.get_running_loop().time()
                self._route.lending.note_round_trip(now - self._attempted_at)
                self._give_back()
                if self._route.process_id == NO_PROCESS_ID:
                    self._route.process_id = reply.process_id
                if not self._go.done():
                    self._go.set_result(reply.num_bytes)
                if reply.num_bytes <= self._moved:
                    continue  # a connection that breaks again and again moves nothing
            elif not self._go.done() and self._turn is not None:
                self._turn.end()  # there is no room for it, but perhaps for one behind it
            self._confirm(reply.num_bytes)
            self._watchdog.feed()

    def _learn_from(self, verdict: Reply) -> None:
        """Note what an accepted message says about the path."""
        now = asyncio.get_running_loop().time()
        if self._is_lent:
            self._route.lending.note_advice(verdict.advice, now)
        elif not self._control:
            self._route.lending.note_chunks(now - self._attempted_at, now)

    def _confirm(self, num_bytes: int) -> None:
        """Record that the receiver has `num_bytes` of the payload."""
        if not self._control:
            now = asyncio.get_running_loop().time()
            self._route.sent.add(num_bytes - max(self._moved, 0), now)
        if self._is_lent:
            self._sender.counters.bytes_sent += max(num_bytes - max(self._moved, 0), 0)
        self._moved = max(self._moved, num_bytes)

    async def _write(self, call: aio.StreamStreamCall[bytes, bytes], header: Header) -> None:
        """Write header, payload and trailer. Errors of the stream are left to `_read`."""
        payload = self._payload
        if payload is None:
            return  # abandoned before this attempt began
        waiting = self._sender.keepalive_s / 4, lambda: self._put(call, WAITS)
        checksum = 0
        turn = self._turn = Turn(self._route.turn)
        try:
            await self._put(call, pack_header(header))
            if header.is_lent and isinstance(payload, Copy) and payload.sharded is not None:
                payload = payload.sharded
            if isinstance(payload, Copy):
                payload = await payload.made(*waiting)
            if header.is_lent:
                await self._lend(call, payload, waiting)
            else:
                if not self._control:
                    await turn.take(*waiting)
                checksum = await self._put_payload(call, raw_bytes(payload), header)
            await self._put(call, pack_trailer(checksum))
            self.is_written = True
            if self._on_written is not None:
                self._on_written()
            await call.done_writing()
        except RPC_ERRORS:
            pass  # `_read` has the reason, or the verdict that made the receiver hang up
        finally:
            turn.end()

    async def _lend(
        self, call: aio.StreamStreamCall[bytes, bytes], payload: Tensor, waiting: Waiting
    ) -> None:
        """Write the manifest, and wait until the receiver has had all bytes."""
        if self._loan is None:
            try:
                self._loan = await self._sender.data_path.lend(payload, self._route, waiting)
            except Refused as refused:
                call.cancel()
                if refused.reason is not Reason.UNREACHABLE:
                    raise
                self._fall_back(str(refused))  # for the next attempt
                raise asyncio.CancelledError from None
        loan = self._loan
        if self._payload is None:  # it was abandoned in this instant
            self._end_loan()
            raise asyncio.CancelledError
        await self._put(call, pack_manifest(loan.manifest))
        await loan.is_read.wait()

    async def _put_payload(
        self, call: aio.StreamStreamCall[bytes, bytes], raw: Tensor, header: Header
    ) -> int:
        """Send the chunks that the receiver lacks, and return the checksum of all."""
        go = self._go
        assert go is not None
        checksum = 0
        position = 0
        if not header.retry:  # beginning before the receiver answers saves a round trip
            position = raw.numel() if self._control else min(self._borrow(), raw.numel())
            checksum = await self._put_chunks(call, raw, 0, position, checksum)
        if position < raw.numel() or header.retry:
            offset = await go
            if header.retry:
                checksum, position = await self._skip(raw, offset)
            checksum = await self._put_chunks(call, raw, position, raw.numel(), checksum)
        return checksum

    def _borrow(self) -> int:
        """Reserve bytes to send before the receiver's "go"; `_give_back` releases them."""
        self._borrowed = min(EAGER_BYTES, self._route.eager_bytes)
        self._route.eager_bytes -= self._borrowed
        return self._borrowed

    def _give_back(self) -> None:
        self._route.eager_bytes += self._borrowed
        self._borrowed = 0

    async def _put_chunks(
        self,
        call: aio.StreamStreamCall[bytes, bytes],
        raw: Tensor,
        position: int,
        until: int,
        checksum: int,
    ) -> int:
        """Send the bytes from `position` to `until`, and return the updated checksum."""
        while position < until:
            end = min(until, position + self._next_chunk_bytes())
            await self._pace(end - position)
            chunk = chunk_of(raw, position, end)
            checksum = zlib.crc32(chunk, checksum)
            await self._put(call, chunk)
            position = end
        return checksum

    async def _skip(self, raw: Tensor, offset: int) -> tuple[int, int]:
        """Return the checksum of the bytes that the receiver already has, and their end."""
        checksum = 0
        position = 0
        while position < offset:
            end = min(offset, position + CHUNK_BYTES_MAX)
            checksum = zlib.crc32(chunk_of(raw, position, end), checksum)
            position = end
            await asyncio.sleep(0)
        return checksum, position

    def _next_chunk_bytes(self) -> int:
        """Return a size that fits the confirmed rate; writes are quick until buffers are full."""
        rate = self._route.sent.recent_bytes(asyncio.get_running_loop().time())
        fitting = min(max(rate * _CHUNK_S, _LEAST_CHUNK_BYTES), CHUNK_BYTES_MAX)
        piece = max(self._sender.limiter.piece_bytes(_PACED_PIECE_S), _LEAST_PACED_BYTES)
        return int(min(fitting, piece))

    async def _pace(self, num_bytes: int) -> None:
        """Wait until the rate limit lets `num_bytes` pass."""
        loop = asyncio.get_running_loop()
        if self._sender.limiter.rate is None or self._control:
            return
        when = self._sender.limiter.send(num_bytes, loop.time())
        patience_s = self._sender.keepalive_s / 4
        while (left := when - loop.time()) > 0:
            await asyncio.sleep(min(left, patience_s))
            if left > patience_s and self._watchdog is not None:
                self._watchdog.feed()  # this wait is our own, not a stall of the peer

    async def _put(self, call: aio.StreamStreamCall[bytes, bytes], frame: bytes) -> None:
        """Write a frame."""
        if self._control:
            self._sender.limiter.charge(len(frame), asyncio.get_running_loop().time())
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
        until = loop.time() + self._sender.keepalive_s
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
        return error.details() or error.code().name
    return str(error) or type(error).__name__


def _mark_read(future: asyncio.Future[None]) -> None:
    """Mark a failure as retrieved: a method may choose not to await a transfer."""
    if not future.cancelled():
        future.exception()
