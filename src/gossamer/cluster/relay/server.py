"""The relay: joins the tunnels of two members of a run.

It stores nothing, dials nothing, and sees only encrypted bytes. Its memory is bounded by the number
of tunnels, as each direction of one holds at most `WINDOW_BYTES` and a frame.
"""

import asyncio
import contextlib
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

import grpc
from grpc import StatusCode

from gossamer.cluster.net.certs import Identity
from gossamer.cluster.net.channels import caller_of
from gossamer.cluster.net.keepalive import CONNECT_KEEPALIVES, grown
from gossamer.cluster.net.validity import why_revoked
from gossamer.cluster.relay.pipes import ServedPipe, splice
from gossamer.cluster.relay.protocol import (
    RELAY,
    Call,
    CallBackRequest,
    ConnectRequest,
    Context,
    MemberPort,
    Notice,
    Server,
    packed,
    request_of,
)
from gossamer.notices import notify

WINDOW_BYTES = 2 << 20  # of each stream to a relay; several tunnels fill a high-latency link
TUNNELS_MAX = 128  # of one caller to data ports, and as many to gRPC servers
PORTS_MAX = 512  # of one member, whose ranks have one each
_CONNECTIONS_MAX = 16384
_ANSWER_KEEPALIVES = 2  # in which a port's owner may connect again, and answer a call
_WARNINGS_MAX = 1000


def relay_connections(members: int) -> int:
    """Return how many connections, and calls, a relay's server must allow for so many members."""
    return min(4 * TUNNELS_MAX * members, _CONNECTIONS_MAX)


@dataclass(eq=False)
class _Ringing:
    """A call that a port's owner has yet to answer."""

    port: MemberPort
    call: Call
    answer: asyncio.Future[ServedPipe] = field(default_factory=asyncio.Future)
    declined: asyncio.Event = field(default_factory=asyncio.Event)


class RelayService:
    """The service of a relay, for a gRPC server with certificates and a window of `WINDOW_BYTES`.

    Args:
        is_member: returns whether the holder of a name has joined the run.
        edition_of: returns the lowest valid edition of a name's certificates.
        keepalive_s: the run's.
    """

    def __init__(
        self, is_member: Callable[[str], bool], edition_of: Callable[[str], int], keepalive_s: float
    ) -> None:
        self._is_member = is_member
        self._edition_of = edition_of
        self._keepalive_s = keepalive_s
        self._others: tuple[Server, ...] = ()
        self._listeners: dict[MemberPort, asyncio.Event] = {}  # set when there is news for a port
        self._ringing: dict[str, _Ringing] = {}  # by ticket
        self._served: dict[asyncio.Task[Any], Identity] = {}
        self._dismissed: set[asyncio.Task[Any]] = set()  # of those; membership tests only
        self._counts: Counter[tuple[str, str]] = Counter()  # by caller and kind
        self._warned: set[str] = set()  # membership tests only
        self._began_s = 0.0

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the service, when its server is about to start."""
        self._began_s = asyncio.get_running_loop().time()
        handlers: dict[str, Any] = {
            "Listen": grpc.unary_stream_rpc_method_handler(self._listen),
            "Connect": grpc.stream_stream_rpc_method_handler(self._connect),
            "Accept": grpc.stream_stream_rpc_method_handler(self._accept),
            "CallBack": grpc.unary_unary_rpc_method_handler(self._call_back),
            "Decline": grpc.unary_unary_rpc_method_handler(self._decline),
        }
        return grpc.method_handlers_generic_handler(RELAY, handlers)

    def name_others(self, relays: tuple[Server, ...]) -> None:
        """Tell all members of the run's other relays, which they prefer."""
        if relays != self._others:
            self._others = relays
            for news in self._listeners.values():
                news.set()

    def is_listening(self, port: MemberPort) -> bool:
        """Return whether the owner of a port is connected."""
        return port in self._listeners

    @property
    def is_used(self) -> bool:
        """Return whether any member is connected."""
        return bool(self._served)

    def shut_out_revoked(self) -> None:
        """End the streams of certificates that have been revoked."""
        for task, caller in self._served.items():
            if caller.edition < self._edition_of(caller.name):
                self._dismiss(task)

    def close(self) -> None:
        """End all streams, so that the server can stop at once."""
        for task in self._served:
            self._dismiss(task)

    def _dismiss(self, task: asyncio.Task[Any]) -> None:
        if task not in self._dismissed:
            self._dismissed.add(task)
            task.cancel()

    # ------------------------------------------------------------------------------------- requests

    async def _listen(self, frame: bytes, context: Context) -> None:
        port = await request_of(frame, MemberPort, context)
        async with self._serving(context, "ports", PORTS_MAX) as caller:
            if port.owner != caller.name:
                await self._refuse(context, f"{caller.name} has no port of {port.owner!r}")
            if (former := self._listeners.get(port)) is not None:
                former.set()
            news = asyncio.Event()
            self._listeners[port] = news
            told: set[str] = set()  # membership tests only
            try:
                while self._listeners.get(port) is news:
                    news.clear()
                    due = {t: each.call for t, each in self._ringing.items() if each.port == port}
                    calls = tuple(call for ticket, call in due.items() if ticket not in told)
                    told = set(due)
                    await context.write(packed(Notice(calls=calls, relays=self._others)))
                    await news.wait()
            finally:
                if self._listeners.get(port) is news:
                    del self._listeners[port]

    async def _connect(self, _: Any, context: Context) -> None:
        request = await request_of(await context.read(), ConnectRequest, context)
        port = request.port
        call = Call(ticket=uuid.uuid4().hex, is_bulk=request.is_bulk)
        async with self._calling(context, port, call) as ringing:
            answer = ringing.answer
            await asyncio.wait([answer], timeout=self._answer_s)
            if not answer.done():
                code = StatusCode.UNAVAILABLE if self._is_new else StatusCode.NOT_FOUND
                await context.abort(code, f"{port.owner} has no port {port.address} at this relay")
            own = ServedPipe(context)
            other = answer.result()
            await own.write(b"")
            await splice(own, other)

    async def _accept(self, _: Any, context: Context) -> None:
        call = await request_of(await context.read(), Call, context)
        async with self._serving(context, "answers", _CONNECTIONS_MAX) as caller:
            ringing = self._ringing.get(call.ticket)
            if ringing is None or ringing.port.owner != caller.name or ringing.call.at:
                await context.abort(StatusCode.NOT_FOUND, "nobody waits for this tunnel")
            pipe = ServedPipe(context)
            await pipe.write(b"")
            if self._ringing.pop(call.ticket, None) is ringing:
                ringing.answer.set_result(pipe)
                await pipe.serve()

    async def _call_back(self, frame: bytes, context: Context) -> bytes:
        """Keep a call open until its caller hangs up, as only that one sees the answer."""
        request = await request_of(frame, CallBackRequest, context)
        call = Call(ticket=request.ticket, at=Server.of_caller(request.address, context))
        async with self._calling(context, request.port, call) as ringing:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._answer_s):
                    await ringing.declined.wait()
        return b""

    async def _decline(self, frame: bytes, context: Context) -> bytes:
        call = await request_of(frame, Call, context)
        async with self._serving(context, "answers", _CONNECTIONS_MAX) as caller:
            ringing = self._ringing.get(call.ticket)
            if ringing is not None and ringing.port.owner == caller.name:
                ringing.declined.set()
        return b""

    # -------------------------------------------------------------------------------------- helpers

    @contextlib.asynccontextmanager
    async def _serving(self, context: Context, kind: str, most: int) -> AsyncIterator[Identity]:
        """Yield a member that may have one more stream of a kind; refuse all others."""
        caller = caller_of(context)
        task = asyncio.current_task()
        assert caller is not None and task is not None
        # If a first write is cancelled, gRPC repeats its headers, and the stream never ends.
        await context.send_initial_metadata(())
        if caller.edition < self._edition_of(caller.name):
            await self._refuse(context, why_revoked(caller.name))
        await self._check_member(context, caller.name)
        if self._counts[caller.name, kind] >= most:
            text = f"{caller.name} has {most} {kind} at this relay, and gets no more"
            await self._refuse(context, text, StatusCode.RESOURCE_EXHAUSTED)
        self._counts[caller.name, kind] += 1
        self._served[task] = caller
        try:
            yield caller
        except asyncio.CancelledError:
            if task not in self._dismissed:
                raise
            task.uncancel()  # gRPC would leave the stream of a cancelled handler open
            await context.abort(StatusCode.UNAVAILABLE, "the relay has ended this stream")
        finally:
            self._dismissed.discard(task)
            self._counts[caller.name, kind] -= 1
            del self._served[task]

    @contextlib.asynccontextmanager
    async def _calling(
        self, context: Context, port: MemberPort, call: Call
    ) -> AsyncIterator[_Ringing]:
        """Call the owner of a port, also one that connects meanwhile."""
        kind = "tunnels for payload" if port.port_id else "tunnels for messages"
        async with self._serving(context, kind, TUNNELS_MAX):
            await self._check_member(context, port.owner)
            if call.ticket in self._ringing:
                await self._refuse(context, "a ticket is used once")
            ringing = _Ringing(port, call)
            self._ringing[call.ticket] = ringing
            if port in self._listeners:
                self._listeners[port].set()
            try:
                yield ringing
            finally:
                self._ringing.pop(call.ticket, None)
                if ringing.answer.done():
                    await ringing.answer.result().close()

    @property
    def _answer_s(self) -> float:
        return _ANSWER_KEEPALIVES * grown(self._keepalive_s)

    @property
    def _is_new(self) -> bool:
        """Return whether members may not have found this relay yet, after its restart."""
        age_s = asyncio.get_running_loop().time() - self._began_s
        return age_s < (CONNECT_KEEPALIVES + _ANSWER_KEEPALIVES) * self._keepalive_s

    async def _check_member(self, context: Context, name: str) -> None:
        """Refuse a stranger, after the time in which a relay learns of one that has just joined."""
        for _ in range(16):
            if self._is_member(name):
                return
            await asyncio.sleep(self._keepalive_s / 32)
        code = StatusCode.UNAVAILABLE if self._is_new else StatusCode.PERMISSION_DENIED
        await context.abort(code, f"{name!r} is not a member of this run")

    async def _refuse(
        self, context: Context, text: str, code: StatusCode = StatusCode.PERMISSION_DENIED
    ) -> None:
        if text not in self._warned and len(self._warned) < _WARNINGS_MAX:
            self._warned.add(text)
            notify("relay_refused", f"the relay refused a request: {text} (said once)")
        await context.abort(code, text)
