"""What each rank of a site does for the data path, when `site_path` calls it.

A rank lends and fetches its own part of a payload, with the worker's certificate. It reads that
from its own machine's disk, as keys are never sent.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Any

import torch

from gossamer.cluster.net.addresses import (
    is_loopback,
    is_wildcard,
    network_id,
    own_host_towards,
    split_address,
)
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.relay.protocol import Server, TunnelSettings
from gossamer.cluster.relay.rank_thread import TunnelThread
from gossamer.cluster.relay.tunnels import PathKind
from gossamer.cluster.transport.ends import DataEnds, memory_of, ranges_of
from gossamer.cluster.transport.fetcher import Fetch
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.pieces import DataPort, unpack_manifest
from gossamer.errors import ConfigError
from gossamer.sharding import LocalShard, Placement, ShardGroup, on_ranks
from gossamer.utils.host_memory import returned_memory


@dataclass(eq=False)
class _Stopwatch:
    """The duration of a fetch."""

    _began_at: float = field(default_factory=time.monotonic)
    _ended_at: float | None = None

    def stop(self) -> None:
        self._ended_at = time.monotonic()

    def seconds(self) -> float:
        return (self._ended_at or time.monotonic()) - self._began_at


@dataclass(eq=False)
class Rank:
    """One rank's state, in `ShardGroup.kept`.

    Args:
        host, public_host: where rank 0 listens, and where peers connect to it.
        is_beside_first: it is on the machine of rank 0.
        rate: of the whole site, in bytes per second each way; None: unlimited.
        thread: runs its tunnels; None in rank 0, and without tunnels.
    """

    ends: DataEnds
    host: str
    public_host: str
    is_beside_first: bool
    rate: float | None
    thread: TunnelThread | None = None
    sources: dict[int, str] = field(default_factory=dict)  # of the fetches: names of peers
    fetches: dict[int, Fetch] = field(default_factory=dict)  # by number
    stopwatches: dict[int, _Stopwatch] = field(default_factory=dict)  # of those

    def open_port(self, peer_host: str) -> DataPort:
        """Return the data port. Raises `OSError`."""
        if self.ends.port is not None:
            return self.ends.port
        return self.ends.open_port(*self.hosts(peer_host))

    def hosts(self, peer_host: str) -> tuple[str, str]:
        """Return where this rank listens, and where peers connect to it. Raises `OSError`.

        On another machine than rank 0's that is in the network that this one listens in,
        or if that is any, in the one that leads to a peer.
        """
        if self.is_beside_first:
            return self.host, self.public_host
        own = own_host_towards(peer_host if is_wildcard(self.host) else self.host)
        return own, own

    def start_tunnels(self, settings: TunnelSettings) -> None:
        """Let this rank reach ports that it cannot dial, and be reached."""
        self.thread = TunnelThread(settings, *self.hosts(split_address(settings.relay)[0]))
        self.ends.tunnels = self.thread.tunnels

    def path_of(self, number: int) -> PathKind:
        """Return the path by which a fetch is made."""
        tunnels = self.ends.tunnels
        return "direct" if tunnels is None else tunnels.kind_of(self.sources[number])

    def close(self) -> None:
        """End all connections."""
        if self.thread is not None:
            self.thread.close()
        self.ends.close()


@on_ranks
def set_up(group: ShardGroup, name: str, first: dict[str, Any]) -> None:
    """Make the `Rank` of this name from the settings of rank 0, which has its own.

    Raises `ConfigError` if this rank cannot exchange payloads itself.
    """
    if name in group.kept:
        return
    is_beside_first = network_id() == first["network"]
    if not is_beside_first and is_loopback(first["host"]) and first["tunnels"] is None:
        raise ConfigError(f"the site has several machines, and listens at {first['host']} only")
    credentials = None
    if first["certificate"] is not None:
        credentials = Credentials.load(first["folder"], first["certificate"])
    rate = first["rate"]
    up, down = (RateLimiter(None if rate is None else rate / group.size) for _ in range(2))
    ends = DataEnds(credentials, Limits(**first["limits"]), up, down)
    rank = Rank(ends, first["host"], first["public_host"], is_beside_first, rate)
    if credentials is not None and first["tunnels"] is not None:
        rank.start_tunnels(TunnelSettings(credentials=credentials, **first["tunnels"]))
    group.kept[name] = rank


@on_ranks
def lend(
    group: ShardGroup, name: str, payload: LocalShard, loan: dict[str, Any]
) -> tuple[str, str]:
    """Lend this rank's part of a payload, and return its port's address and id."""
    rank: Rank = group.kept[name]
    port = rank.open_port(loan["peer_host"])
    token = bytes.fromhex(loan["token"])
    rank.ends.lender.lend(token, memory_of(payload.local), loan["borrower"], loan["edition"])
    return port.address, port.port_id.hex()


@on_ranks
def fetch(group: ShardGroup, name: str, number: int, message: dict[str, Any]) -> LocalShard:
    """Allocate this rank's part of a payload, and begin to fetch it.

    It lies as it did at its sender, or in proportion, so that it usually meets the rank's part of
    the vectors that it is combined with.
    """
    rank: Rank = group.kept[name]
    manifest = unpack_manifest(bytes.fromhex(message["manifest"]))
    dtype: torch.dtype = message["dtype"]
    source = Placement.of(manifest.lengths, manifest.ranks)
    placement = source.for_ranks(len(manifest.ports), group.size)
    rank.ends.fetcher()
    try:
        local = returned_memory(placement.local_numel(group.rank) * dtype.itemsize).view(dtype)
    except (OSError, RuntimeError) as error:
        raise MemoryError(str(error)) from None
    checked = dtype if message["is_checked"] else None
    stopwatch = rank.stopwatches[number] = _Stopwatch()
    own = rank.fetches[number] = Fetch(manifest.token, memory_of(local), checked, stopwatch.stop)
    if own.is_over:  # no part of the payload is this rank's
        stopwatch.stop()
    peer = Server(**message["peer"])
    rank.sources[number] = peer.holder
    rank.ends.start(own, ranges_of(manifest, dtype.itemsize, placement, group.rank), peer)
    return LocalShard(placement, local)


@on_ranks
def poll(
    group: ShardGroup, name: str, tokens: list[str], numbers: list[int], sharers: list[int]
) -> dict[str, Any]:
    """End loans and fetches, take a share of the site's rate, and return this rank's state.

    Args:
        tokens, numbers: of the loans and fetches to end.
        sharers: how many ranks are sending, and how many receiving; 0: any of them may begin.
    """
    rank: Rank | None = group.kept.get(name)
    if rank is None:  # `set_up` has failed here
        return {"fetches": {}, "is_busy": [False, False]}
    for token in tokens if rank.ends.port is not None else ():
        rank.ends.lender.end(bytes.fromhex(token))
    for number in numbers:
        if number in rank.fetches:
            rank.fetches.pop(number).cancel()
            del rank.stopwatches[number], rank.sources[number]
    limiters = rank.ends.up, rank.ends.down
    if rank.rate is not None:
        for limiter, count in zip(limiters, sharers, strict=True):
            limiter.rate = rank.rate / (count or group.size)
    return {
        "fetches": {str(number): _state_of(rank, number) for number in rank.fetches},
        "is_busy": [limiter.is_busy(time.monotonic()) for limiter in limiters],
    }


def _state_of(rank: Rank, number: int) -> dict[str, Any]:
    fetch = rank.fetches[number]
    is_over = fetch.is_over  # first: once it is set, the rest is final
    error = None if fetch.error is None else [fetch.error.reason.value, str(fetch.error)]
    return {
        "is_over": is_over,
        "moved_bytes": fetch.moved_bytes,
        "lasted_s": rank.stopwatches[number].seconds(),
        "error": error,
        "path": rank.path_of(number),
    }


@on_ranks
def close(group: ShardGroup, name: str) -> None:
    """End this rank's connections."""
    if name in group.kept:
        group.kept.pop(name).close()
