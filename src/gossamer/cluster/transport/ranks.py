"""What each rank of a site does for the data path, when `site_path` calls it.

A rank pushes and takes its own part of a payload, with the worker's certificate. It reads that from
its own machine's disk, as keys are never sent. It tells rank 0 of its progress by notices.
"""

from dataclasses import dataclass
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
from gossamer.cluster.relay.tunnels import TunnelThread
from gossamer.cluster.transport.arrivals import Destination, Progress
from gossamer.cluster.transport.blocks import parse_grant
from gossamer.cluster.transport.ends import LOOPBACK, DataEnds, memory_of
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.pusher import cuts_of
from gossamer.cluster.transport.wire import Refused
from gossamer.core.tensors.host_memory import returned_memory
from gossamer.errors import ConfigError
from gossamer.training.sharding import LocalShard, Placement, ShardGroup, on_ranks
from gossamer.training.sharding.channels import OnNotice, SideChannel

# The kinds of notices.
PUSHED = "pushed"
TAKEN = "taken"


@dataclass(eq=False)
class Rank:
    """One rank's state, in `ShardGroup.kept`.

    Args:
        host, public_host: where rank 0 listens, and where peers connect to it.
        is_beside_first: it is on the machine of rank 0.
        thread: runs its tunnels; None in rank 0, and without tunnels.
        on_notice: the callback for notices, on rank 0.
    """

    ends: DataEnds
    host: str
    public_host: str
    is_beside_first: bool = True
    thread: TunnelThread | None = None
    on_notice: OnNotice | None = None
    notices: SideChannel | None = None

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

    def notify(self, *notice: Any) -> None:
        """Tell rank 0, from any thread."""
        assert self.notices is not None
        self.notices.notify(notice)

    def close(self) -> None:
        """End all connections."""
        for part in (self.notices, self.thread, self.ends):
            if part is not None:
                part.close()


# ------------------------------------------------------------------------------------ start and end


@on_ranks
def set_up(group: ShardGroup, name: str, first: dict[str, Any]) -> str:
    """Make the `Rank` of this name from the settings of rank 0, and return its machine's id.

    Rank 0 has its own. Raises `ConfigError` if this rank cannot exchange payloads itself.
    """
    machine = network_id()
    if name in group.kept:
        return machine
    is_beside_first = machine == first["network"]
    is_local_only = is_loopback(first["host"]) and first["tunnels"] is None
    if not is_beside_first and is_local_only:
        raise ConfigError(f"the site has several machines, and listens at {first['host']} only")
    credentials = None
    if first["certificate"] is not None:
        credentials = Credentials.load(first["folder"], first["certificate"])
    rate = first["rate"]
    rank_rate = None if rate is None else rate / group.size
    up = RateLimiter(rank_rate)
    down = RateLimiter(rank_rate)
    ends = DataEnds(credentials, Limits(**first["limits"]), up, down)
    rank = Rank(ends, first["host"], first["public_host"], is_beside_first)
    if credentials is not None and first["tunnels"] is not None:
        rank.start_tunnels(TunnelSettings(credentials=credentials, **first["tunnels"]))
    group.kept[name] = rank
    return machine


@on_ranks
def connect(group: ShardGroup, name: str) -> None:
    """Open the channel for notices, once all ranks are set up."""
    rank: Rank = group.kept[name]
    rank.notices = SideChannel(group.new_channels(), rank.on_notice)


@on_ranks
def reserve_port(group: ShardGroup, name: str, numbers: list[int]) -> None:
    """Listen at this rank's number; rank 0 does so already. Raises `ConfigError` and `OSError`."""
    rank: Rank = group.kept[name]
    if group.rank:
        host = rank.host if is_wildcard(rank.host) else rank.hosts(rank.host)[0]
        rank.ends.reserve_port(host, numbers[group.rank])


@on_ranks
def open_port(group: ShardGroup, name: str, peer_host: str, behind: str | None) -> list[str]:
    """Return the address, the id and the local address of this rank's port. Raises `OSError`."""
    rank: Rank = group.kept[name]
    host, public_host = rank.hosts(peer_host)
    if behind and rank.is_beside_first:
        host = LOOPBACK
    port = rank.ends.open_port(host, public_host, behind)
    return [port.address, port.port_id.hex(), rank.ends.local_address]


@on_ranks
def close(group: ShardGroup, name: str) -> None:
    """End this rank's connections."""
    if name in group.kept:
        group.kept.pop(name).close()


# ----------------------------------------------------------------------------------------- payloads


@on_ranks
def push(group: ShardGroup, name: str, payload: LocalShard, order: dict[str, Any]) -> None:
    """Begin to push this rank's part of a payload, to where `expect` puts it. Raises `OSError`."""
    rank: Rank = group.kept[name]
    end(group, name, order["ended"])
    grant = parse_grant(bytes.fromhex(order["grant"]))
    server = Server(**order["server"])
    target = payload.placement.for_ranks(group.size, len(grant.ports))

    def report(trouble: Refused | None) -> None:
        tunnels = rank.ends.tunnels
        path = "direct" if tunnels is None else tunnels.kind_of(server.holder)
        rank.notify(PUSHED, order["token"], trouble and str(trouble), path)

    rank.ends.pusher().start(
        bytes.fromhex(order["token"]),
        memory_of(payload.local),
        cuts_of(payload.placement, target, group.rank, payload.local.itemsize),
        server=server,
        grant=grant,
        share=order["share"],
        report=report,
    )


@on_ranks
def release(group: ShardGroup, name: str, token: str) -> None:
    """See `Pusher.release`."""
    group.kept[name].ends.pusher().release(bytes.fromhex(token))


@on_ranks
def end(group: ShardGroup, name: str, admitted: dict[str, bool]) -> None:
    """End the pushes of these tokens; see `Pusher.end`."""
    for token, was_admitted in admitted.items():
        group.kept[name].ends.pusher().end(bytes.fromhex(token), was_admitted=was_admitted)


@on_ranks
def expect(group: ShardGroup, name: str, placement: Placement, order: dict[str, Any]) -> LocalShard:
    """Allocate this rank's part of a payload, and have its blocks written to it."""
    rank: Rank = group.kept[name]
    dtype: torch.dtype = order["dtype"]
    try:
        local = returned_memory(placement.local_numel(group.rank) * dtype.itemsize).view(dtype)
    except (OSError, RuntimeError) as error:
        raise MemoryError(str(error)) from None

    def report(progress: Progress) -> None:
        *numbers, error = progress
        rank.notify(TAKEN, order["token"], numbers, error and [error.reason.value, str(error)])

    if local.numel():
        checked = dtype if order["is_checked"] else None
        destination = Destination(memory_of(local), checked, order["edition"], report)
        rank.ends.arrivals.expect((order["sender"], bytes.fromhex(order["token"])), destination)
    return LocalShard(placement, local)


@on_ranks
def cancel(group: ShardGroup, name: str, sender: str | None, token: str) -> None:
    """See `Arrivals.cancel`."""
    group.kept[name].ends.arrivals.cancel((sender, bytes.fromhex(token)))


@on_ranks
def limit_rates(group: ShardGroup, name: str, up: float, down: float) -> None:
    """Set this rank's share of the site's rate, in bytes per second."""
    ends: DataEnds = group.kept[name].ends
    ends.up.rate = up
    ends.down.rate = down
