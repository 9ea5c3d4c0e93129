"""The cluster runtime's `Transport`: gRPC between workers.

Each message is one stream to the receiver's server (`wire` has the frames). Control messages have a
connection of their own, so that they never queue behind payload. Received bytes are bounded: a peer
whose messages nobody takes is not read from, and gRPC's flow control holds it back. The bytes
of large payloads bypass gRPC (`data_path`).

A worker knows its peers by their certificates. Without certificates everything stays on loopback.

`gossamer.runtime.messaging.transport` states the rules, and `tests/harnesses/conformance` checks
them on the simulated network and on gRPC.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import grpc
from grpc import aio
from torch import Tensor

from gossamer.cluster.net.addresses import reachable, with_port_of
from gossamer.cluster.net.certs import Credentials, label_of, peer_name, protected_address
from gossamer.cluster.net.channels import new_server
from gossamer.cluster.net.keepalive import CONNECT_KEEPALIVES
from gossamer.cluster.net.sockets import Dial, dial_tcp
from gossamer.cluster.net.validity import newer_editions
from gossamer.cluster.relay.protocol import TunnelSettings
from gossamer.cluster.relay.server import RelayService
from gossamer.cluster.relay.tunnels import Tunnels
from gossamer.cluster.transport.copier import Copier, Copy
from gossamer.cluster.transport.data_path import DataPath
from gossamer.cluster.transport.ends import DataEnds
from gossamer.cluster.transport.inbox import Inbox
from gossamer.cluster.transport.letters import LetterInbox, LetterOutbox
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.receiver import Receiver
from gossamer.cluster.transport.route import FRAME_BYTES_MAX, Route
from gossamer.cluster.transport.sender import BARE, MESSAGE, SERVICE, WITHDRAW, Sender, Sending
from gossamer.cluster.transport.site_path import SitePath
from gossamer.cluster.transport.stream import Counters
from gossamer.cluster.transport.wire import ID_BYTES, Header
from gossamer.comm.context import Outgoing
from gossamer.comm.traffic import Tag
from gossamer.decoupled.letters import Letter, Mail
from gossamer.errors import CommError, ConfigError, LinkFailed, PeerLost, check
from gossamer.runtime.messaging.mailbox import Average
from gossamer.runtime.messaging.transport import Transport
from gossamer.training.sharding import ShardGroup

_RPCS_MAX = 4096
_TUNNELS_MAX = 1024
_STREAMS_SLACK = 64  # a sender may start again before its broken streams are noticed
_SERVER_STOP_S = 0.5
_UNDER_WAY_MAX = 1 << 30  # from all peers: enough for 7 Gbit/s at a round trip of 150 ms
_AHEAD_LEAST = 16 << 20  # for paths that are not measured yet, or only carry chunks


class GrpcTransport(Transport, Mail):
    """One worker's end of the message service, whose rules are in `runtime.messaging.transport`.

    Args:
        worker: this process's peer id.
        run_id: the id of the run; messages of another are refused.
        listen: "host:port" to listen on; port 0 takes a free one.
        advertise: the address that peers are given, if that is another.
        data_port: the number of the port for large payloads; the r-th rank of a machine adds r.
            None: a free one. That of `listen`: peers connect to no other port.
        credentials: this process's certificate; None only if `listen` and all peers are on
            loopback.
        limits: bounds on what peers may send.
        rate: bytes per second each way, to imitate a slow link; None: unlimited.
        delay_s: one-way delay to imitate.
        num_workers, num_syncers: the size of the run, see `peer_name`.
        copier: copies payloads from and to a device; None: they are in host memory.
        ranks: the ranks of the site whose rank 0 this is, which needs a `copier`. Large payloads go
            from and to them, as `ShardedTensor`s.
        dial: opens the connections of the data path.
        tunnels: lead to and from peers that cannot be dialled, after `open_tunnels`.
        on_lost_letter: called for each letter that has failed on its way; nobody waits for those.
        is_unlimited: returns whether a message passes neither `rate` nor its receiver's.

    Raises `ConfigError` if plain text would leave this host. Call `start` first, and call all
    methods in the event loop's thread.
    """

    _closed = False

    def __init__(
        self,
        worker: int,
        run_id: str,
        *,
        listen: str,
        credentials: Credentials | None,
        advertise: str | None = None,
        data_port: int | None = None,
        limits: Limits | None = None,
        rate: float | None = None,
        delay_s: float = 0.0,
        num_workers: int | None = None,
        num_syncers: int | None = None,
        copier: Copier | None = None,
        ranks: ShardGroup | None = None,
        dial: Dial = dial_tcp,
        tunnels: TunnelSettings | None = None,
        on_lost_letter: Callable[[], None] = lambda: None,
        is_unlimited: Callable[[Outgoing], bool] = lambda message: False,
    ) -> None:
        if (rate is not None and not rate > 0) or not delay_s >= 0:
            raise ConfigError(f"rate is positive and delay at least 0, got {rate=}, {delay_s=}")
        self._name_of = partial(peer_name, num_workers=num_workers, num_syncers=num_syncers)
        label = label_of(self._name_of(worker))
        if credentials is not None and credentials.name != self._name_of(worker):
            raise ConfigError(f"{label} was given the certificate of {credentials.name}")
        self.worker = worker
        self.run_id = run_id
        self._listen = listen
        self._data_port = data_port
        self._credentials = credentials
        protected_address(listen, credentials)
        self._limits = limits or Limits()
        self._copier = copier
        self.counters = Counters()
        self.process_id = os.urandom(ID_BYTES)
        self.inbox = Inbox(worker, self._limits, self._bytes_under_way)
        self.letter_inbox = LetterInbox(worker, self._limits)
        self.letter_outbox = LetterOutbox(self._start_letter, self._note_lost_letter)
        self._on_lost_letter = on_lost_letter
        self._delay_s = delay_s
        self._is_unlimited = is_unlimited
        self._up = RateLimiter(rate)
        self._down = RateLimiter(rate)
        self._peers: dict[int, Route] = {}
        self._editions: dict[str, int] = {}
        self._sendings: dict[Sending, None] = {}
        self._background: dict[asyncio.Task[None], None] = {}
        self._advertise = advertise
        self._tunnels = None if tunnels is None else Tunnels(tunnels)
        ends = DataEnds(credentials, self._limits, self._up, self._down, dial, self._tunnels)
        if ranks is None:
            self._data_path = DataPath(label, ends, advertise)
        else:
            check(copier is not None, "the transport of a site has a copier")
            assert copier is not None
            self._data_path = SitePath(label, ends, advertise, group=ranks, fail=copier.fail)
        self._sender = Sender(
            self._limits.keepalive,
            delay_s,
            self._up,
            self.counters,
            self._data_path,
            self._keep_until_done,
        )
        self._server: aio.Server | None = None
        self._link_watcher: asyncio.Task[None] | None = None
        self._silent_since: dict[int, float] = {}  # needed peers without a connection
        self._sent_to: set[int] = set()  # by transfers that have ended since the last check

    # ------------------------------------------------------------------------------ start and end

    async def start(self, relay: RelayService | None = None) -> str:
        """Start listening and return "host:port". Raises `ConfigError` if a port is not free.

        Args:
            relay: the relay to serve at the same port.
        """
        check(self._server is None, "a transport is started once")
        receiver = Receiver(
            self.worker,
            self.run_id,
            self.process_id,
            self._limits,
            self.inbox,
            self.letter_inbox,
            self._down,
            self._delay_s,
            self.counters,
            self._credentials is not None,
            self._name_of,
            self._peer,
            self._data_path,
            self._copier,
        )
        handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
            MESSAGE: grpc.stream_stream_rpc_method_handler(receiver.message),
            BARE: grpc.unary_unary_rpc_method_handler(receiver.bare_letter),
            WITHDRAW: grpc.unary_unary_rpc_method_handler(receiver.withdraw),
        }
        limits = self._limits
        server, address = new_server(
            grpc.method_handlers_generic_handler(SERVICE, handlers),
            self._listen,
            self._credentials,
            limits.keepalive,
            largest_bytes=FRAME_BYTES_MAX,
            connections=limits.connections_max + (0 if self._tunnels is None else _TUNNELS_MAX),
            streams=limits.streams_max + _STREAMS_SLACK,
            calls=_RPCS_MAX,
            handshake_s=limits.header_timeout,
            carries_payload=True,
        )
        for service in self._tunnels, relay:
            if service is not None:
                server.add_generic_rpc_handlers((service.handlers(),))
        try:
            await self._data_path.start(address, self._data_port)
        except ConfigError:
            await server.start()  # only a server that has run frees its port
            await server.stop(None)
            await self._data_path.close()
            raise
        await server.start()
        self._server = server
        self._link_watcher = asyncio.get_running_loop().create_task(self._watch_links())
        return address

    def open_tunnels(self) -> None:
        """Let peers that cannot dial this process reach it, now that it is a member of the run."""
        if self._tunnels is not None:
            local = reachable(self._data_path.address)
            self._tunnels.start(with_port_of(local, self._advertise) or local, local)

    async def close(self, grace_s: float) -> None:
        """Wait at most `grace_s` for messages in flight, then close all connections.

        Letters in flight are abandoned at once.
        """
        self._closed = True
        self.letter_outbox.abandon(LinkFailed(f"worker {self.worker} is shutting down"))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await self.settled()
        for sending in [s for s in self._sendings if not s.is_done]:
            sending.abandon(LinkFailed(f"worker {self.worker} is shutting down"))
        await self.settled()
        self.inbox.close()
        self.letter_inbox.close()
        if self._link_watcher is not None:
            self._link_watcher.cancel()
            await asyncio.wait([self._link_watcher])
        if self._background:
            await asyncio.wait(list(self._background), timeout=_SERVER_STOP_S)
        for task in list(self._background):
            task.cancel()
        for peer in self._peers.values():
            await peer.close()
        if self._server is not None:
            await self._server.stop(_SERVER_STOP_S)
        if self._tunnels is not None:
            self._tunnels.stop_dialling()
        await self._data_path.close()
        if self._tunnels is not None:
            await self._tunnels.close()

    async def _watch_links(self) -> None:
        """Fail the waits for messages from workers to which there is no connection.

        The receiving end of a broken link sees no failure of a message that never began to arrive.
        But its own connection to the sender breaks as well, and does not come back.
        """
        loop = asyncio.get_running_loop()
        keepalive_s = self._limits.keepalive
        while True:
            await asyncio.sleep(keepalive_s / 8)
            sent_to = {s.header.receiver for s in self._sendings if not s.is_done}
            sent_to |= {worker for worker in self._sent_to if not self.inbox.is_lost(worker)}
            self._sent_to.clear()
            for worker in sorted({*self.inbox.awaited, *sent_to, *self._silent_since}):
                if self._peer(worker).is_connected():
                    self._silent_since.pop(worker, None)
                    continue
                self._silent_since.setdefault(worker, loop.time())
            for worker in self.unreached:
                self.inbox.cut_off(worker, loop.time() - keepalive_s)

    @property
    def unreached(self) -> tuple[int, ...]:
        """Return the workers that a message is due to or from, but that cannot be connected to."""
        until = asyncio.get_running_loop().time() - self._limits.keepalive / 4
        return tuple(worker for worker, since in self._silent_since.items() if since <= until)

    @property
    def routes(self) -> list[Route]:
        """Return the routes to all known peers, by peer id."""
        return [self._peers[worker] for worker in sorted(self._peers)]

    @property
    def data_ends(self) -> DataEnds:
        """Return this process's pusher and data port."""
        return self._data_path.ends

    @property
    def data_address(self) -> str | None:
        """Return where peers push payloads to this process; None until one has asked."""
        port = self._data_path.ends.port
        return None if port is None else port.address

    async def settled(self) -> None:
        """Wait until every message sent so far has arrived or failed."""
        for sending in list(self._sendings):
            await sending.settled()

    def set_peer(self, worker: int, address: str) -> None:
        """Set a worker's HOST:PORT. Raises `ConfigError` for plain text to another host."""
        protected_address(address, self._credentials)
        peer = self._peer(worker)
        peer.forget_process()
        # What a search has found out about an earlier process must not count against this one.
        if peer.address != address or peer.path != "direct" or peer.why_unreached():
            peer.address = address
            peer.chunks_until = 0.0
            self._spawn(peer.close())

    def revoke(self, editions: Mapping[str, int]) -> None:
        """Refuse certificates older than these editions; see `cluster.net.validity`."""
        self._editions |= newer_editions(editions, self._editions)
        for worker, peer in self._peers.items():
            edition = self._editions.get(self._name_of(worker), 0)
            if edition > peer.edition:
                peer.edition = edition
                self._spawn(peer.close())

    # --------------------------------------------------------------------------- for the method

    def dispatch(self, message: Outgoing) -> Sending:
        header = self._header(message)
        earlier = [s for s in self._sendings if s.precedes(header)]
        route = self._peer(message.dst)
        sending = Sending(header, self._payload(message), route, self._sender, after=earlier)
        if self.inbox.is_lost(message.dst):
            sending.abandon(PeerLost(f"worker {message.dst} is gone"))
            return sending
        self._sendings[sending] = None
        sending.when_done(self._forget)
        return sending

    def _payload(self, message: Outgoing) -> Tensor | Copy:
        return message.payload if self._copier is None else self._copier.outgoing(message)

    def _header(self, message: Outgoing) -> Header:
        check(not self._closed, "a transport that is closed sends nothing")
        check(message.dst != self.worker, "a worker sends nothing to itself")
        payload = message.payload
        return Header(
            run_id=self.run_id,
            sender=self.worker,
            receiver=message.dst,
            tag=message.tag,
            dtype=payload.dtype,
            shape=tuple(payload.shape),
            traffic=message.traffic,
            message_id=os.urandom(ID_BYTES),
            sender_process_id=self.process_id,
            note=message.note,
            is_unlimited=self._is_unlimited(message),
        )

    async def recv(self, src: int, tag: Tag, timeout_s: float) -> Tensor:
        return await self.inbox.recv(src, tag, timeout_s)

    def decide(self, decision: Tag, announce: Callable[[], None]) -> None:
        """See `Endpoint.decide`."""
        self.inbox.decide(decision, announce)

    def averaging(self, average: Average) -> AbstractContextManager[None]:
        """See `Mailbox.averaging`."""
        return self.inbox.averaging(average)

    def weight(self, message: Outgoing) -> int:
        """Return the size of a message in bytes; unlike simulated ones, it is never scaled."""
        return message.num_bytes

    def bytes_ahead(self) -> int:
        """See `Context.bytes_ahead`. It is a power of two, so that a tape has few changes."""
        needed = max(sum(map(self._bytes_under_way, self._peers)), _AHEAD_LEAST)
        return 1 << (needed - 1).bit_length()

    def stall_s(self, worker: int) -> float:
        """See `LetterContext.stall_s`. The exchange may have to open a connection first."""
        return CONNECT_KEEPALIVES * self._peer(worker).keepalive.grown(0.0)

    def link_bytes(self) -> tuple[int, int]:
        """Return the bytes of payload received so far, and those that peers have confirmed."""
        routes = self._peers.values()
        received = sum(route.received.total_bytes for route in routes)
        sent = sum(route.sent.total_bytes for route in routes)
        return received, sent

    def limit_rate(self, rate: float) -> None:
        """Change the `rate` of a transport that has one."""
        self._data_path.limit_rate(rate)

    def link_rate(self, worker: int) -> float | None:
        """See `LetterContext.link_rate`."""
        return self._peer(worker).achieved.recent_rate

    def _bytes_under_way(self, worker: int) -> int:
        route = self._peer(worker)
        needed = max(self._data_path.bytes_under_way(route), route.bytes_under_way)
        return min(needed, _UNDER_WAY_MAX // len(self._peers))

    def begin_round(self, round_index: int) -> None:
        self.inbox.begin_round(round_index)

    def peer_lost(self, worker: int) -> None:
        self.inbox.peer_lost(worker)
        self.letter_inbox.peer_lost(worker)
        gone = PeerLost(f"worker {worker} is gone")
        self.letter_outbox.abandon(gone, worker)
        for sending in [s for s in self._sendings if s.header.receiver == worker]:
            sending.abandon(gone)

    def peer_back(self, worker: int) -> None:
        """See `Transport.peer_back`; also call `set_peer` if its address has changed."""
        self.inbox.peer_back(worker)
        self.letter_inbox.peer_back(worker)
        self._peer(worker).forget_process()

    def peer_finished(self, worker: int) -> None:
        """Note that a peer has finished; waits for more of its messages raise `OutOfSync`."""
        self.inbox.peer_finished(worker)

    def forsake(self, is_forsaken: Callable[[int, Tag], bool], error: CommError) -> None:
        """Fail the waits for the messages for which `is_forsaken(sender, tag)` is true."""
        self.inbox.forsake(is_forsaken, error)

    def dispatch_letter(self, letter: Outgoing) -> None:
        header = self._header(letter)
        if not self.inbox.is_lost(letter.dst):
            self.letter_outbox.post(header, self._payload(letter))

    def poll(self, src: int, kind: str, part: int = 0) -> Letter | None:
        return self.letter_inbox.poll(src, kind, part)

    def arrived(self) -> tuple[tuple[int, str, int], ...]:
        return self.letter_inbox.arrived()

    def newest_step(self, key: tuple[int, str, int]) -> int:
        return self.letter_inbox.newest_step(key)

    def arriving(self) -> tuple[tuple[int, str, int], ...]:
        return self.letter_inbox.arriving()

    async def mail(self, seen: int, timeout: float | None = None) -> int:
        return await self.letter_inbox.mail(seen, timeout)

    def notify(self) -> None:
        """Wake the tasks that wait for letters, as a worker has joined or left."""
        self.letter_inbox.notify()

    def begin_letters(self) -> None:
        """Drop all letters, received or in flight, because this process joins the run again."""
        self.letter_inbox.begin()
        self.letter_outbox.abandon(LinkFailed(f"worker {self.worker} has begun anew"))

    # -------------------------------------------------------------------------------------- helpers

    def _start_letter(self, header: Header, payload: Tensor | Copy) -> Sending:
        return Sending(header, payload, self._peer(header.receiver), self._sender)

    def _note_lost_letter(self, receiver: int) -> None:
        if not self.inbox.has_finished(receiver):  # then its process may have ended
            self._on_lost_letter()

    def _peer(self, worker: int) -> Route:
        if worker not in self._peers:
            name = self._name_of(worker)
            self._peers[worker] = Route(
                worker, name, self._credentials, self._limits, self._tunnels
            )
            self._peers[worker].edition = self._editions.get(name, 0)
        return self._peers[worker]

    def _forget(self, sending: Sending) -> None:
        self._sendings.pop(sending, None)
        self._sent_to.add(sending.header.receiver)  # it fails as soon as the connection is lost

    def _spawn(self, work: Any) -> None:
        self._keep_until_done(asyncio.get_running_loop().create_task(work))

    def _keep_until_done(self, task: asyncio.Task[None]) -> None:
        self._background[task] = None
        task.add_done_callback(lambda done: self._background.pop(done, None))
