"""The sending end of the data path: cuts payloads into pieces, and keeps a pool for each port."""

import math
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import numpy as np

from gossamer.cluster.net.addresses import is_loopback, split_address
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.net.sockets import Connection, Dial
from gossamer.cluster.relay.dialer import Target
from gossamer.cluster.relay.protocol import Server
from gossamer.cluster.relay.tunnels import Tunnels
from gossamer.cluster.transport.blocks import BLOCK_BYTES_LEAST, HELLO, DataPort, Grant
from gossamer.cluster.transport.growth import ConnectionSearch, PathState
from gossamer.cluster.transport.pool import OnPushed, Piece, Pool, Push, Uplink
from gossamer.cluster.transport.wire import ID_BYTES
from gossamer.training.sharding import Placement

_PORTS_MAX = 4096  # as each takes a thread
_FURTHER_MAX = 128  # connections beyond the first to each port, which the ports share evenly
_RECENT_S = 30.0  # ports that were not used for longer take nothing from the others' share
_IN_USE_S = 1.0  # after its last receipt
_DIAL_S = 3.0  # the time that a firewall which drops packets costs; one lost packet is survived
_END_S = 2.0


class Cut(NamedTuple):
    """The place of a piece: the receiving rank, and its offsets in the two processes' parts."""

    rank: int
    source: int
    target: int
    num_bytes: int


@dataclass(eq=False)
class _Peer:
    """One process of a peer, and the pool that leads to it."""

    server: Server
    port: DataPort
    pool: Pool
    connections_max: int = 1
    pushed_at: float = 0.0


@dataclass(eq=False)
class _Departure:
    push: Push
    held: dict[Pool, list[Piece]] = field(default_factory=dict)  # until the receiver's "go"
    begun: list[Pool] = field(default_factory=list)


class Pusher:
    """Pushes payloads to the data ports of peers. All methods are thread-safe.

    Args:
        credentials: None: plain text.
        dial: opens each connection, if there are no `tunnels`.

    Raises `OSError` if the certificate cannot be handed to TLS.
    """

    def __init__(
        self, credentials: Credentials | None, uplink: Uplink, dial: Dial, tunnels: Tunnels | None
    ) -> None:
        self._tls = None if credentials is None else credentials.for_socket(accepts=False)
        self._uplink = uplink
        self._dial = dial
        self._tunnels = tunnels
        self._peers: dict[tuple[str, int], _Peer] = {}  # by name and rank
        self._latest: dict[str, Pool] = {}  # by name
        self._departures: dict[bytes, _Departure] = {}  # by token
        self._lock = threading.Lock()

    def start(
        self,
        token: bytes,
        memory: memoryview,
        cuts: Sequence[Cut],
        *,
        server: Server,
        grant: Grant,
        share: float,
        report: OnPushed,
        searches: bool = True,
    ) -> None:
        """Begin to push `memory`, which `cuts` cover, until `end`. Raises `OSError`.

        Args:
            server: the peer's gRPC server.
            share: the fraction of the bytes that leaves now; the rest waits for `release`.
            searches: see `Pool`.
        """
        with self._lock:
            ranks = dict.fromkeys(cut.rank for cut in cuts)
            pools = {rank: self._pool(server, grant, rank) for rank in ranks}
            self._share_connections()
        for pool in pools.values():
            pool.searches = searches
        departure = self._departures[token] = _Departure(Push(token, len(memory), report))
        first: dict[Pool, list[Piece]] = {}
        left = int(share * len(memory))
        for cut in cuts:
            piece = Piece(departure.push, cut.target, memory[cut.source :][: cut.num_bytes])
            now = cut.num_bytes if left >= cut.num_bytes else left - left % BLOCK_BYTES_LEAST
            left -= now
            for pieces, part in (first, piece.cut(now)), (departure.held, piece):
                if part.memory:
                    pieces.setdefault(pools[cut.rank], []).append(part)
        departure.begun = list(first)
        for pool, early in first.items():
            pool.add(early)

    def release(self, token: bytes) -> None:
        """Push the rest of a payload."""
        departure = self._departures.get(token)
        while departure is not None and departure.held:
            pool, pieces = departure.held.popitem()
            pool.add(pieces)

    def end(self, token: bytes, *, was_admitted: bool) -> None:
        """Push no more of a payload. Unless it was admitted, have its early blocks dropped."""
        if (departure := self._departures.pop(token, None)) is None:
            return
        departure.push.is_ended = True
        for pool in departure.begun:
            if not was_admitted and pool.lanes:
                pool.add([Piece(Push(token, 0, lambda _: None), 0, memoryview(b""))])

    def path(self, peer: str) -> PathState | None:
        """Return what is known of the port of `peer` that was used last; None if there is none."""
        pool = self._latest.get(peer)
        return None if pool is None else pool.growth.state()

    def rate(self) -> float:
        """Return the bytes per second of all paths that are in use."""
        since = time.monotonic() - _IN_USE_S
        used = [pool for pool in self._uplink.pools if pool.used_at > since]
        return sum(pool.growth.state().rate or 0.0 for pool in used)

    def connections(self, peer: str) -> list[Connection]:
        """Return the open connections of the path that `path` describes."""
        pool = self._latest.get(peer)
        return [] if pool is None else [lane.connection for lane in list(pool.lanes)]

    def close(self) -> None:
        """End all connections and threads."""
        for token in list(self._departures):
            self.end(token, was_admitted=True)
        for pool in self._uplink.pools:
            pool.close()
        for pool in self._uplink.pools:
            pool.thread.join(_END_S)

    def _pool(self, server: Server, grant: Grant, rank: int) -> Pool:
        """Return the pool for a rank of a peer. A new process there inherits the measurements."""
        port = grant.ports[rank]
        peer = self._peers.get((server.holder, rank))
        if peer is None and len(self._peers) >= _PORTS_MAX:
            raise OSError(f"more than {_PORTS_MAX} data ports")
        if peer is None or (peer.server, peer.port) != (server, port):
            host = split_address(port.address)[0]
            if self._tls is None and not is_loopback(host):
                why = "without certificates nothing is sent over a network"
                raise OSError(f"{port.address}: {why}")
            growth = ConnectionSearch()
            if peer is not None and split_address(peer.port.address)[0] == host:
                growth = peer.pool.growth
            pool = Pool(port.address, partial(self._connect, server, port), growth, self._uplink)
            if peer is not None:
                peer.pool.close()
            peer = self._peers[server.holder, rank] = _Peer(server, port, pool)
            self._uplink.pools = tuple(each.pool for each in self._peers.values())
        peer.connections_max = grant.connections_max
        peer.pushed_at = time.monotonic()
        self._latest[server.holder] = peer.pool
        return peer.pool

    def _share_connections(self) -> None:
        since = time.monotonic() - _RECENT_S
        peers = self._peers.values()
        recent = {peer for peer in peers if max(peer.pushed_at, peer.pool.used_at) > since}
        for peer in peers:
            sharers = len(recent if peer in recent else peers)
            peer.pool.limit(min(1 + _FURTHER_MAX // sharers, peer.connections_max))

    def _connect(self, server: Server, port: DataPort) -> tuple[Connection, float]:
        """Return a connection that the port has greeted, and the round trip of that."""
        keepalive_s = self._uplink.keepalive_s
        timeout_s = grown(min(_DIAL_S, keepalive_s))
        if self._tunnels is None:
            dialled = self._dial(port.address, timeout_s)
        else:
            target = Target.of_data_port(server, port.address, port.port_id)
            dialled = self._tunnels.dial(target, timeout_s)
        connection = Connection(dialled, self._tls, server.tls_name)
        try:
            connection.handshake(connection.grown(keepalive_s))
            began_at = time.monotonic()
            connection.write(HELLO)
            if connection.read(ID_BYTES) != port.port_id:  # no payload goes to a stranger
                raise ConnectionError("another program answers there")
            round_trip_s = min(
                time.monotonic() - began_at, connection.shortest_round_trip_s() or math.inf
            )
            connection.keep_alive(keepalive_s)
        except OSError:
            connection.close()
            raise
        return connection, round_trip_s


def cuts_of(source: Placement, target: Placement, rank: int, itemsize: int) -> list[Cut]:
    """Return the pieces that `rank` sends, for a payload placed as `source` to lie as `target`."""
    if source == target:
        num_bytes = source.local_numel(rank) * itemsize
        return [Cut(rank, 0, 0, num_bytes)] if num_bytes else []
    edges = np.union1d(source.edges, target.edges)
    senders, receivers = (
        each.ranks[np.searchsorted(each.edges, edges[:-1], side="right") - 1].tolist()
        for each in (source, target)
    )
    cuts: list[Cut] = []
    offsets = dict.fromkeys(receivers, 0)
    sent = 0
    for length, sender, receiver in zip(np.diff(edges).tolist(), senders, receivers, strict=True):
        cut = Cut(receiver, sent, offsets[receiver], length * itemsize)
        offsets[receiver] += cut.num_bytes
        if sender != rank:
            continue
        sent += cut.num_bytes
        last = cuts[-1] if cuts else None
        if last and (last.rank, last.target + last.num_bytes) == (receiver, cut.target):
            cuts[-1] = last._replace(num_bytes=last.num_bytes + cut.num_bytes)
        else:
            cuts.append(cut)
    return cuts
