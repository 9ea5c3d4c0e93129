"""The outbound side of a process's tunnels: finds the best path to a port, and opens it."""

import asyncio
import contextlib
import logging
import os
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from ssl import SSLContext
from typing import Any, Literal, NamedTuple
from weakref import WeakValueDictionary

from grpc import StatusCode, aio

from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.net.channels import caller_of, cancellable
from gossamer.cluster.net.keepalive import CONNECT_KEEPALIVES, growing_timeout, grown
from gossamer.cluster.relay.forwards import Forwards
from gossamer.cluster.relay.listener import PortListener
from gossamer.cluster.relay.pipes import CalledPipe, Pipe, ServedPipe, SocketPipe, Tasks
from gossamer.cluster.relay.protocol import (
    RELAY,
    TUNNEL,
    Call,
    CallBackRequest,
    ConnectRequest,
    Context,
    MemberPort,
    NoPath,
    Server,
    ServerAway,
    TunnelSettings,
    failure_of,
    packed,
    request_of,
)

_log = logging.getLogger(__name__)

BY_RELAY = "; by the relay at "  # in an error, between the direct path's failure and the relay's
_NEAR_KEEPALIVES = 1.5  # in which a path without a relay must open; dropped packets cost so much


class Target(NamedTuple):
    """A port to reach, and the gRPC server of its owner."""

    port: MemberPort
    server: Server

    @property
    def is_behind_server(self) -> bool:
        """Return whether it is the data port of a member that has been given one port only."""
        return bool(self.port.port_id) and self.port.address == self.server.address

    @classmethod
    def of_server(cls, server: Server) -> Target:
        """Return the port of a member's gRPC server."""
        return cls(MemberPort(owner=server.holder, address=server.address), server)

    @classmethod
    def of_data_port(cls, server: Server, address: str, port_id: bytes) -> Target:
        """Return a data port of the member that has `server`."""
        return cls(MemberPort(owner=server.holder, address=address, port_id=port_id.hex()), server)


class Path(NamedTuple):
    """A way to a port: direct, its owner's server or a forward to that, a call back, a relay."""

    kind: Literal["direct", "forward", "server", "callback", "relay"]
    relay: Server | None = None

    def __str__(self) -> str:
        return self.kind if self.relay is None else f"{self.kind} via {self.relay.address}"


DIRECT = Path("direct")
_FORWARD = Path("forward")


@dataclass(eq=False)
class _Awaited:
    """A call back that is awaited."""

    owner: str
    answer: asyncio.Future[ServedPipe] = field(default_factory=asyncio.Future)


@dataclass(eq=False)
class _Search:
    """The searches for one target, which run one at a time, and what the last one has found."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    count: int = 0  # of those that have ended
    relays: tuple[Server, ...] = ()
    outcome: Path | NoPath = DIRECT


class Dialer:
    """Opens connections to the ports of peers, and remembers their paths.

    Args:
        on_path: called when a target has got another path.

    Attributes:
        address: the address at which peers may try to dial this process's server.
        paths: the last one that worked, by target.
    """

    def __init__(
        self,
        settings: TunnelSettings,
        listener: PortListener,
        on_path: Callable[[Target, Path], None],
    ) -> None:
        self._settings = settings
        self._listener = listener
        self._on_path = on_path
        self._awaited: dict[str, _Awaited] = {}  # by ticket
        self._searches: WeakValueDictionary[Target, _Search] = WeakValueDictionary()
        self.address = ""
        self.forwards = Forwards.of_this_process()
        self.paths: dict[Target, Path] = {}

    async def open(self, target: Target, *, is_bulk: bool) -> tuple[Path, Pipe]:
        """Return a connection by the path that worked last, or by the best. Raises `NoPath`."""
        path = self.paths.get(target)
        if path is not None and path.relay in (None, *self._listener.relays):
            with contextlib.suppress(NoPath):
                return path, await self._open_by(path, target, CONNECT_KEEPALIVES, is_bulk=is_bulk)
        path = await self.find(target)
        return path, await self._open_by(path, target, CONNECT_KEEPALIVES, is_bulk=is_bulk)

    async def find(self, target: Target) -> Path:
        """Return the best path that works.

        Callers share a search that is under way. Each search opens several connections, and while
        a relay is away one for each caller would swamp a proxy.

        Raises `NoPath`, or `ServerAway` if no relay could say that there is none.
        """
        search = self._searches.setdefault(target, _Search())
        count = search.count
        async with search.turn:
            relays = self._listener.relays
            if search.count == count or search.relays != relays:
                try:
                    search.outcome = await self._try_all(target, relays)
                except NoPath as error:
                    search.outcome = type(error)(str(error))  # without its frames
                search.relays = relays
                search.count += 1
            if isinstance(search.outcome, NoPath):
                raise type(search.outcome)(str(search.outcome))
            return search.outcome

    async def _try_all(self, target: Target, relays: tuple[Server, ...]) -> Path:
        """Try all paths at the same time. Returns and raises as `find` does."""
        paths = [DIRECT, Path("server")]
        if self.forwards.lead_to(target.port.owner):
            paths.insert(1, _FORWARD)
        paths += [Path(kind, relay) for kind in ("callback", "relay") for relay in relays]
        tasks = Tasks()
        try:
            trials = [tasks.start(self._try(DIRECT, target))]
            await asyncio.wait(trials, timeout=self._settings.keepalive_s / 4)
            if not trials[0].done() or trials[0].result() is not None:
                shared = self._relayed_path_of_owner(target, relays)
                if shared is not None and await self._try(shared, target) is None:
                    return self._remember(target, shared)
                trials += [tasks.start(self._try(path, target)) for path in paths[1:]]
            errors = []
            for path, trial in zip(paths, trials, strict=False):
                error = await trial
                if error is None:
                    return self._remember(target, path)
                errors.append(error)
        finally:
            await tasks.close()
        is_away = all(isinstance(error, ServerAway) for error in errors[-len(relays) :])
        raise (ServerAway if is_away else NoPath)(f"{errors[0]}{BY_RELAY}{errors[-1]}")

    def _relayed_path_of_owner(self, target: Target, relays: tuple[Server, ...]) -> Path | None:
        """Return, for a new data port, the path to its owner's server if that needs the best relay.

        The better paths have failed for that server, and would time out once more.
        """
        path = self.paths.get(Target.of_server(target.server), DIRECT)
        return path if target not in self.paths and path.relay in relays[:1] else None

    def _remember(self, target: Target, path: Path) -> Path:
        if self.paths.get(target) != path:
            self.paths[target] = path
            _log.info("%s at %s: path %s", target.port.owner, target.port.address, path)
            self._on_path(target, path)
        return path

    async def accept(self, _: Any, context: Context) -> None:
        """Handle a call back."""
        call = await request_of(await context.read(), Call, context)
        awaited = self._awaited.get(call.ticket)
        caller = caller_of(context)
        if awaited is None or caller is None or caller.name != awaited.owner:
            await context.abort(StatusCode.NOT_FOUND, "nobody waits for this tunnel")
        pipe = ServedPipe(context)
        await pipe.write(b"")
        if self._awaited.pop(call.ticket, None) is awaited:
            awaited.answer.set_result(pipe)
            await pipe.serve()

    async def _try(self, path: Path, target: Target) -> NoPath | None:
        """Return why a path does not work; None if it does."""
        keepalives = CONNECT_KEEPALIVES if path.kind in ("relay", "forward") else _NEAR_KEEPALIVES
        try:
            if path == DIRECT:
                await self._shake_hands(target)
            else:
                await (await self._open_by(path, target, keepalives)).close()
        except NoPath as error:
            _log.debug("path %s to %s fails: %s", path, target.port.owner, error)
            return error
        _log.debug("path %s to %s works", path, target.port.owner)
        return None

    def _timeout(self, keepalives: float) -> contextlib.AbstractAsyncContextManager[None]:
        return growing_timeout(lambda: keepalives * grown(self._settings.keepalive_s))

    @cached_property
    def _tls(self) -> SSLContext:
        context = self._settings.credentials.for_socket(accepts=False)
        context.set_alpn_protocols(["h2"])
        return context

    async def _shake_hands(self, target: Target) -> None:
        """Check that the port's owner answers: a private address may be somebody else's here."""
        if target.is_behind_server:
            raise NoPath(f"{target.port.address} is its only port")
        host, port = split_address(target.port.address)
        try:
            async with self._timeout(_NEAR_KEEPALIVES):
                _, writer = await asyncio.open_connection(
                    host, port, ssl=self._tls, server_hostname=target.server.tls_name
                )
        except (OSError, UnicodeError) as error:
            raise NoPath(f"{target.port.address}: {_cause_of(error)}") from None
        writer.transport.abort()

    async def _open_by(
        self, path: Path, target: Target, keepalives: float, *, is_bulk: bool = False
    ) -> Pipe:
        """Open a connection within so many keepalives. Raises `NoPath`."""
        port = target.port
        settings = self._settings
        try:
            async with self._timeout(keepalives):
                if path == DIRECT:
                    return await SocketPipe.to(port.address)
                if path == _FORWARD:
                    return await self._open_forward(target, is_bulk=is_bulk)
                if path.relay is None:
                    return await CalledPipe.to(target.server, f"/{TUNNEL}/Connect", port, settings)
                if path.kind == "callback":
                    return await self._be_called_back(path.relay, port)
                relay = settings.entrance(path.relay, is_bulk=is_bulk)
                request = ConnectRequest(**dict(port), is_bulk=is_bulk)
                return await CalledPipe.to(relay, f"/{RELAY}/Connect", request, settings)
        except NoPath:
            raise
        except (OSError, UnicodeError) as error:
            where = (path.relay or port).address
            raise ServerAway(f"{where}: {_cause_of(error)}") from None

    async def _open_forward(self, target: Target, *, is_bulk: bool) -> Pipe:
        address = self.forwards.address_of(target.port.owner, is_bulk=is_bulk)
        if not address:
            raise NoPath(f"the SSH tunnel to {target.port.owner} is down")
        server = Server(address=address, tls_name=target.server.tls_name)
        return await CalledPipe.to(server, f"/{TUNNEL}/Connect", target.port, self._settings)

    async def _be_called_back(self, relay: Server, port: MemberPort) -> Pipe:
        if not self._settings.may_dial(self.address):
            raise NoPath(f"other machines cannot dial {self.address}")
        ticket = uuid.uuid4().hex
        awaited = _Awaited(port.owner)
        self._awaited[ticket] = awaited
        request = CallBackRequest(port=port, address=self.address, ticket=ticket)
        asking = asyncio.create_task(self._ask(relay, request))
        try:
            either: list[asyncio.Future[Any]] = [asking, awaited.answer]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not awaited.answer.done():
                raise asking.result()
            return awaited.answer.result()
        except asyncio.CancelledError:
            if awaited.answer.done():
                await awaited.answer.result().close()
            raise
        finally:
            self._awaited.pop(ticket, None)
            asking.cancel()

    async def _ask(self, relay: Server, request: CallBackRequest) -> NoPath:
        """Ask for a call back, and return the error for the case that none comes."""
        while True:
            method: Any = self._listener.channel(relay).unary_unary(f"/{RELAY}/CallBack")
            try:
                with cancellable():
                    await method(packed(request), wait_for_ready=True)
                return NoPath(f"{request.port.owner} cannot dial {request.address}")
            except aio.AioRpcError as error:
                failure = failure_of(error, relay)
                if not isinstance(failure, ServerAway):
                    return failure
            # Or a connection that a proxy has just ended would make a relayed path look best.
            await asyncio.sleep(self._settings.keepalive_s / 16)


def _cause_of(error: OSError | UnicodeError) -> str:
    """Return why dialling has failed; asyncio's text for a refusal only repeats the address."""
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)
    return str(error) or "no answer"
