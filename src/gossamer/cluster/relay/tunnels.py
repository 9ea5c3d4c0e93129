"""One process's tunnels, as its transport uses them: for gRPC channels, and for sockets.

gRPC channels dial by themselves, so they get a `Detour`: local ports that lead to a peer's. A rank
of a site has neither an event loop nor a gRPC server, so it gets a `TunnelThread`.
"""

import asyncio
import concurrent.futures
import contextlib
import math
import socket
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

import grpc

from gossamer.cluster.net.addresses import join_address, split_address
from gossamer.cluster.net.certs import label_of
from gossamer.cluster.net.channels import new_server, stop_server
from gossamer.cluster.net.sockets import dial_tcp
from gossamer.cluster.outcome import is_launched
from gossamer.cluster.relay.dialer import BY_RELAY, DIRECT, Dialer, Path, Target
from gossamer.cluster.relay.listener import PortListener
from gossamer.cluster.relay.pipes import Pipe, SocketPipe, Tasks, splice
from gossamer.cluster.relay.protocol import (
    FRAME_BYTES,
    TUNNEL,
    MemberPort,
    NoPath,
    ServerAway,
    TunnelSettings,
)
from gossamer.errors import ConfigError
from gossamer.notices import notify

PathKind = Literal["direct", "tunnel", "relayed"]  # the best first

_REVIEW_S = 600.0  # after which a better path is sought for what is relayed
_FORWARD_REVIEW_S = 10.0  # likewise, if an SSH forward leads there
_FLUSH_S = 1.0  # for the last answers of a process that ends
_HEAD_START_S = 0.25  # in which a near peer is connected, so that nothing is sought
_CONNECTIONS_MAX = 1024
_END_S = 3.0


def worst_path(kinds: Iterable[PathKind]) -> PathKind:
    """Return the worst kind of path; "direct" if there is none."""
    return max(kinds, key=get_args(PathKind).index, default="direct")


class Tunnels:
    """The tunnels of one process. For the thread of its event loop, unless a method says otherwise.

    Args:
        is_quiet: leave the notices of slower paths and waits to the site's rank 0.
    """

    _loop: asyncio.AbstractEventLoop

    def __init__(self, settings: TunnelSettings, *, is_quiet: bool = False) -> None:
        self.settings = settings
        self._is_quiet = is_quiet
        self._tasks = Tasks()
        self._copies = Tasks()
        self._is_review_due = asyncio.Event()
        self._listener = PortListener(settings, self._copies, self._is_review_due.set)
        self._dialer = Dialer(settings, self._listener, self._note_path)
        self._open: dict[asyncio.Task[None], tuple[Target, Path]] = {}
        self._kinds: dict[str, dict[bool, PathKind]] = {}  # by owner, and by "is a data port"
        self._said: set[str] = set()  # membership tests only
        self._away_since_s: dict[Target, float] = {}
        self._reached_at: dict[str, float] = {}  # by owner
        self._is_closed = False

    @property
    def uses_ssh(self) -> bool:
        """True if they run through SSH connections, which may break and come back."""
        return self._dialer.forwards.folder is not None

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the service that this process's gRPC server must have, when that starts."""
        self._loop = asyncio.get_running_loop()
        handlers: dict[str, Any] = {
            "Connect": grpc.stream_stream_rpc_method_handler(self._listener.connect),
            "Accept": grpc.stream_stream_rpc_method_handler(self._dialer.accept),
        }
        return grpc.method_handlers_generic_handler(TUNNEL, handlers)

    def start(self, address: str, local: str | None = None) -> None:
        """Begin, once this process is a member.

        Args:
            address: where peers may try to dial that server.
            local: where this process dials it; None: it serves nothing but tunnels.
        """
        if local is not None:
            self.offer(address, local)
        self._dialer.address = address
        self._tasks.start(self._review())
        if self.uses_ssh:
            self._tasks.start(self._return_to_forwards())

    def offer(self, address: str, local: str, port_id: bytes = b"") -> None:
        """Let peers reach a port of this process, which it dials itself at `local`. Thread-safe."""
        self._soon(self._listener.offer, self._own(address, port_id), local)

    def forward(self, address: str, local: str, port_id: bytes) -> None:
        """Let peers reach the data port of another rank through this process's server."""
        self._listener.forward(self._own(address, port_id), local)

    def kind_of(self, owner: str) -> PathKind:
        """Return the worse of the paths to a member's server and data port. Thread-safe."""
        return worst_path(list(self._kinds.get(owner, {}).values()))

    async def find(self, target: Target) -> Path:
        """Return the best path to a port. Raises as `connect` does."""
        with self._waiting_for_relay(target):
            return await self._dialer.find(target)

    async def connect(self, target: Target, local: socket.socket, *, is_bulk: bool = True) -> None:
        """Join a local socket to a port, or close it; for `is_bulk` see `ConnectRequest`.

        Raises `NoPath`, and `ServerAway` for as long as a relay is to be waited for.
        """
        near = SocketPipe(local)
        try:
            with self._waiting_for_relay(target):
                path, far = await self._dialer.open(target, is_bulk=is_bulk)
        except BaseException:  # a cancellation must close the socket too
            await near.close()
            raise
        self._splice(near, far, target, path)

    def dial(self, target: Target, timeout_s: float) -> socket.socket:
        """Return a connection to a port, for another thread than the loop's. Raises `OSError`.

        Args:
            timeout_s: the timeout of a direct connection. Others may take as long as their relay is
                away.
        """
        if self._dialer.paths.get(target) == DIRECT:
            with contextlib.suppress(OSError):
                return dial_tcp(target.port.address, timeout_s)
        result = concurrent.futures.Future[socket.socket | None]()

        def begin() -> None:
            task = self._tasks.start(self._socket_to(target))
            task.add_done_callback(lambda done: _pass_on(done, result))

        self._soon(begin)
        while not self._is_closed:
            if concurrent.futures.wait([result], timeout=0.1).done:
                return result.result() or dial_tcp(target.port.address, timeout_s)
        result.add_done_callback(_close_unclaimed)
        raise NoPath("this process is shutting down")

    def stop_dialling(self) -> None:
        """Fail the present and all later calls of `dial`."""
        self._is_closed = True

    async def close(self) -> None:
        """Close all tunnels, after those that are ending have sent their last bytes."""
        self.stop_dialling()
        await self._tasks.close()
        await self._listener.close()
        await self._copies.close(_FLUSH_S)

    # -------------------------------------------------------------------------------------- helpers

    def _own(self, address: str, port_id: bytes) -> MemberPort:
        return MemberPort(
            owner=self.settings.credentials.name, address=address, port_id=port_id.hex()
        )

    def _soon(self, function: Callable[..., None], *args: Any) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(lambda: None if self._is_closed else function(*args))

    async def _socket_to(self, target: Target) -> socket.socket | None:
        """Return one end of a tunnel; None if the port can be dialled."""
        while True:
            try:
                is_known = self._dialer.paths.get(target, DIRECT) != DIRECT
                if not is_known and await self.find(target) == DIRECT:
                    return None
                theirs, ours = socket.socketpair()
                try:
                    await self.connect(target, ours)
                except BaseException:  # a cancellation must close the socket too
                    theirs.close()
                    raise
                return theirs
            except ServerAway:
                await asyncio.sleep(self.settings.keepalive_s / 8)

    def _splice(self, near: Pipe, far: Pipe, target: Target, path: Path) -> None:
        copying = self._copies.start(splice(near, far))
        self._open[copying] = target, path
        copying.add_done_callback(self._open.pop)

    @contextlib.contextmanager
    def _waiting_for_relay(self, target: Target) -> Iterator[None]:
        """Turn `ServerAway` into `NoPath` after the timeout, and explain the wait."""
        timeout_s = self.settings.patience_s
        owner = target.port.owner
        began_s = self._loop.time()
        try:
            yield
        except ServerAway as error:
            if self._reached_at.get(owner, began_s) > began_s:
                raise  # a search takes seconds, and the relay has come back meanwhile
            is_data_port = bool(target.port.port_id)
            if is_data_port and any(opened == target for opened, _ in self._open.values()):
                raise  # a further connection has only waited behind the payload of the first
            is_new = not self._away_since_s
            since_s = self._away_since_s.setdefault(target, self._loop.time())
            was_direct = self._dialer.paths.get(target) == DIRECT
            if was_direct or self._loop.time() - since_s >= timeout_s:
                raise NoPath(str(error)) from None
            if is_new and target in self._dialer.paths and not self._is_quiet:
                notify(
                    "no_relay",
                    f"{label_of(owner)} is reached through a relay, and none answers "
                    f"({str(error).rpartition(BY_RELAY)[2]}); transfers wait for up to "
                    f"{timeout_s:g} s",
                )
            raise
        else:
            self._reached_at[owner] = self._loop.time()
            self._away_since_s = {
                other: since_s
                for other, since_s in self._away_since_s.items()
                if other.port.owner != owner
            }

    def _note_path(self, target: Target, path: Path) -> None:
        port = target.port
        kind: PathKind = "relayed" if self._passes_third_host(target, path) else "tunnel"
        if path == DIRECT:
            kind = "direct"
        self._kinds.setdefault(port.owner, {})[bool(port.port_id)] = kind
        is_closed = bool(port.port_id) and not target.is_behind_server
        if kind == "relayed" and path.relay is not None:
            self._say_once(
                f"{label_of(port.owner)} is reached through the relay at {path.relay.address}, as "
                f"neither side can dial the other"
            )
        elif path.kind == "server" and is_closed and self.settings.proxy is None:
            self._say_once(
                "data ports of peers cannot be dialled. Large payloads go in tunnels to the port "
                "that a site's rank 0 listens at, which takes more CPU time; on links above "
                "about 500 Mbit/s, let the machines of all sites connect to any port of each other"
            )

    def _passes_third_host(self, target: Target, path: Path) -> bool:
        if path.kind != "relay":
            return False
        ends = (self.settings.credentials.name, target.port.owner)
        has_end_on_first_host = any(map(self._dialer.forwards.is_on_first_host, ends))
        return path.relay != self.settings.first_relay or not has_end_on_first_host

    def _say_once(self, message: str) -> None:
        if message not in self._said and not self._is_quiet:
            self._said.add(message)
            # The user of a launcher has not chosen the ports, and need not act.
            notify("slower_path", message, severity="info" if is_launched() else "warning")

    async def _review(self) -> None:
        """Move relayed connections to better paths: now and then, and when a relay has come."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_REVIEW_S):
                    await self._is_review_due.wait()
            self._is_review_due.clear()
            await self._improve(self._relayed_targets())

    async def _return_to_forwards(self) -> None:
        """Move relayed connections to the SSH forwards that have opened since."""
        forwards = self._dialer.forwards
        while True:
            await asyncio.sleep(_FORWARD_REVIEW_S)
            relayed = self._relayed_targets()
            await self._improve([each for each in relayed if forwards.lead_to(each.port.owner)])

    def _relayed_targets(self) -> list[Target]:
        paths = self._dialer.paths
        servers = {target.server for target, _ in self._open.values()}
        return [t for t in paths if paths[t].kind == "relay" and t.server in servers]

    async def _improve(self, targets: list[Target]) -> None:
        await asyncio.gather(*map(self._dialer.find, targets), return_exceptions=True)
        for copying, (target, path) in list(self._open.items()):
            if path.kind == "relay" and path != self._dialer.paths[target]:
                # The transport connects again. A task must have begun, to close its pipes.
                self._loop.call_soon(copying.cancel)


def _close_unclaimed(result: concurrent.futures.Future[socket.socket | None]) -> None:
    if result.exception() is None and (opened := result.result()):
        opened.close()


def _pass_on(done: asyncio.Task[Any], result: concurrent.futures.Future[Any]) -> None:
    if done.cancelled():
        result.set_exception(NoPath("this process is shutting down"))
    elif (error := done.exception()) is not None:
        result.set_exception(error)
    else:
        result.set_result(done.result())


def _local_port() -> socket.socket:
    server = socket.create_server(("127.0.0.1", 0))
    server.setblocking(False)
    return server


@dataclass(eq=False)
class Detour:
    """The search for another path to a peer's gRPC server, and the local ports for that path.

    Args:
        is_connected: returns whether a direct channel is connected after all.
        on_open: called when `address` has been set; what it returns is awaited.

    Attributes:
        address: the local port's, for the control channel; None while that dials the peer.
        bulk_address: likewise, for the channel of payloads.
        failure: why the last search has found no path, unless it has only missed a relay.
        opened_at: the time at which a path was last found or opened.
    """

    tunnels: Tunnels
    target: Target
    is_connected: Callable[[], bool]
    on_open: Callable[[], Awaitable[None]]
    address: str | None = None
    bulk_address: str | None = None
    failure: str | None = None
    opened_at: float = -math.inf
    _tasks: Tasks = field(default_factory=Tasks)
    _task: asyncio.Task[None] | None = None

    def seek(self) -> None:
        """Look for a path, unless the direct channel connects soon."""
        if self._task is None or self._task.done():
            self._task = self._tasks.start(self._seek())

    async def close(self) -> None:
        """Close the local ports."""
        await self._tasks.close()

    async def _seek(self) -> None:
        await asyncio.sleep(min(_HEAD_START_S, self.tunnels.settings.keepalive_s / 8))
        if self.is_connected():
            return
        try:
            path = await self.tunnels.find(self.target)
        except NoPath as error:
            self._note(error)
            return
        if path == DIRECT:
            self.failure = "it can be dialled, but does not take the connection"
        elif not self.is_connected():
            self._note(None)
            await self._serve()

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        with _local_port() as control, _local_port() as bulk:
            self.address = join_address(*control.getsockname())
            self.bulk_address = join_address(*bulk.getsockname())
            await self.on_open()
            # Not `sock_accept`, which logs a traceback if it is cancelled just as a caller comes.
            is_called = asyncio.Event()
            loop.add_reader(control, is_called.set)
            loop.add_reader(bulk, is_called.set)
            try:
                while await is_called.wait():
                    is_called.clear()
                    await self._accept(control, is_bulk=False)
                    await self._accept(bulk, is_bulk=True)
            finally:
                loop.remove_reader(control)
                loop.remove_reader(bulk)

    async def _accept(self, server: socket.socket, *, is_bulk: bool) -> None:
        try:
            local, _ = server.accept()
        except BlockingIOError:
            return
        except OSError:  # the caller has left, or there are no file descriptors
            await asyncio.sleep(0.05)
        else:
            # A task that is cancelled before its first step cannot close the socket itself.
            task = self._tasks.start(self._connect(local, is_bulk=is_bulk))
            task.add_done_callback(lambda done: local.close() if done.cancelled() else None)

    async def _connect(self, local: socket.socket, *, is_bulk: bool) -> None:
        try:
            await self.tunnels.connect(self.target, local, is_bulk=is_bulk)
        except NoPath as error:
            self._note(error)
        else:
            self._note(None)

    def _note(self, error: NoPath | None) -> None:
        if error is None:
            self.failure = None
            self.opened_at = asyncio.get_running_loop().time()
        elif not isinstance(error, ServerAway):
            self.failure = str(error)


class TunnelThread:
    """A thread with `Tunnels`, and with a server at a free port for calls back.

    Args:
        host, public_host: where it listens, and where peers may try to dial it.

    Raises `ConfigError` if it cannot listen.
    """

    def __init__(self, settings: TunnelSettings, host: str, public_host: str) -> None:
        self._started = concurrent.futures.Future[Tunnels]()
        self._stop = concurrent.futures.Future[None]()
        work = self._run(settings, host, public_host)
        self._thread = threading.Thread(
            target=asyncio.run, args=(work,), name="tunnels", daemon=True
        )
        self._thread.start()
        self.tunnels = self._started.result()

    def close(self) -> None:
        """Close the tunnels, and wait for the thread."""
        if not self._stop.done():
            self._stop.set_result(None)
        self._thread.join(_END_S)

    async def _run(self, settings: TunnelSettings, host: str, public_host: str) -> None:
        tunnels = Tunnels(settings, is_quiet=True)
        try:
            server, address = new_server(
                tunnels.handlers(),
                join_address(host, 0),
                settings.credentials,
                settings.keepalive_s,
                largest_bytes=FRAME_BYTES,
                connections=_CONNECTIONS_MAX,
                streams=1,
                calls=_CONNECTIONS_MAX,
                carries_payload=True,
            )
        except ConfigError as error:
            self._started.set_exception(error)
            return
        await server.start()
        tunnels.start(join_address(public_host, split_address(address)[1]))
        self._started.set_result(tunnels)
        await asyncio.wrap_future(self._stop)
        await tunnels.close()
        await stop_server(server, 0)
