"""One process's two ends of the data path, and which bytes of a manifest it has to fetch."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from torch import Tensor

from gossamer.cluster.net.addresses import join_address, reachable
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.sockets import Dial, dial_tcp
from gossamer.cluster.relay.dialer import Target
from gossamer.cluster.relay.protocol import Server
from gossamer.cluster.relay.tunnels import Tunnels
from gossamer.cluster.transport.fetcher import ByteRange, Fetch, Fetcher
from gossamer.cluster.transport.growth import PathState
from gossamer.cluster.transport.lender import Lender
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.pieces import DataPort, Manifest
from gossamer.sharding import Placement
from gossamer.utils.tensors import raw_bytes


@dataclass(eq=False)
class DataEnds:
    """A process's lender and fetcher, each opened on first use. All methods are thread-safe.

    Args:
        up, down: the limiters of its link.
        tunnels: lead to and from ports that cannot be dialled; None: nothing does.

    Attributes:
        port: where peers find the lender, once it is open.
    """

    credentials: Credentials | None
    limits: Limits
    up: RateLimiter
    down: RateLimiter
    dial: Dial = dial_tcp
    tunnels: Tunnels | None = None
    number: int | None = None
    port: DataPort | None = None
    _lender: Lender | None = None
    _fetcher: Fetcher | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def open_port(self, host: str, public_host: str) -> DataPort:
        """Listen at `host`, unless the port is open already. Raises `OSError`."""
        with self._lock:
            if self.port is None:
                lender = self._lender = Lender(
                    host, self.credentials, self.limits, self.up, self.number or 0
                )
                self.port = DataPort(join_address(public_host, lender.port), lender.port_id)
                if self.tunnels is not None:
                    local = reachable(join_address(host, lender.port))
                    self.tunnels.offer(self.port.address, local, lender.port_id)
            return self.port

    @property
    def lender(self) -> Lender:
        """Return the lender, after `open_port`."""
        assert self._lender is not None
        return self._lender

    def fetcher(self) -> Fetcher:
        """Return the fetcher. Raises `OSError` if TLS cannot be set up."""
        with self._lock:
            if self._fetcher is None:
                keepalive_s = self.limits.keepalive
                self._fetcher = Fetcher(self.credentials, keepalive_s, self.down, self.dial)
            return self._fetcher

    def start(self, fetch: Fetch, ranges: Sequence[ByteRange], peer: Server) -> None:
        """Begin to fetch from the data ports of the peer that has this gRPC server."""

        def dial_to(port: DataPort) -> Dial:
            if (tunnels := self.tunnels) is None or not peer.address:
                return self.dial
            target = Target.of_data_port(peer, port.address, port.port_id)
            return lambda _, timeout_s: tunnels.dial(target, timeout_s)

        self.fetcher().start(fetch, ranges, peer.tls_name, dial_to)

    def path(self, peer: str) -> PathState | None:
        """See `Fetcher.path`."""
        return None if self._fetcher is None else self._fetcher.path(peer)

    @property
    def is_open(self) -> bool:
        """Return whether there is anything to close."""
        return self._lender is not None or self._fetcher is not None

    def close(self) -> None:
        """End all connections, and wait for their threads."""
        for end in (self._lender, self._fetcher):
            if end is not None:
                end.close()


def memory_of(payload: Tensor) -> memoryview:
    """Return the bytes of a tensor in host memory, which they keep alive."""
    return raw_bytes(payload).cpu().numpy().data


def ranges_of(manifest: Manifest, itemsize: int, target: Placement, rank: int) -> list[ByteRange]:
    """Return what `rank` has to fetch, to hold its part of a payload that is placed as `target`."""
    source = Placement.of(manifest.lengths, manifest.ranks)
    edges = np.union1d(source.edges, target.edges)
    senders, receivers = (
        each.ranks[np.searchsorted(each.edges, edges[:-1], side="right") - 1].tolist()
        for each in (source, target)
    )
    ranges: list[ByteRange] = []
    offsets = [0] * len(manifest.ports)
    filled = 0
    for length, sender, receiver in zip(np.diff(edges).tolist(), senders, receivers, strict=True):
        part = ByteRange(manifest.ports[sender], offsets[sender], filled, length * itemsize)
        offsets[sender] += part.num_bytes
        if receiver != rank:
            continue
        filled += part.num_bytes
        last = ranges[-1] if ranges else None
        if last and (last.port, last.source + last.num_bytes) == (part.port, part.source):
            ranges[-1] = last._replace(num_bytes=last.num_bytes + part.num_bytes)
        else:
            ranges.append(part)
    return ranges
