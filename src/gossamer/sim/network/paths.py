"""The path of each pair of workers: the links that it uses, its latency and its startup.

A direct path uses its source's upload, its destination's download, and perhaps a narrower link of
its own. A relayed path is two such legs, to the relay and from it, which a transfer uses at the
same time: the relay passes bytes on as they come.

Distance costs what it costs TCP, with the default settings of Linux and packets of 1500 bytes. A
connection begins with a window of ten packets, and does so again after a pause. The windows of Reno
and CUBIC under loss are those of RFC 8312, section 5.1.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from gossamer.sim.clock import to_ns
from gossamer.sim.network.flow import RATE_PER_BYTE_PER_S
from gossamer.sim.network.settings import BANDWIDTH_MAX, Network, PairLink, RelayLink, WorkerLink

SEGMENT_BYTES = 1460
INITIAL_WINDOW_BYTES = 10 * SEGMENT_BYTES
WINDOW_BYTES = 4 << 20
"""What one connection can have under way: the largest send buffer, `net.ipv4.tcp_wmem`."""
LARGE_ABOVE_BYTES = 1 << 20
"""The size above which a payload loses the whole startup of its path."""

Pair = tuple[int, int]


def _window_rate(connections: int, round_trip_s: float) -> float:
    """Return the bytes per second that the windows of so many connections allow."""
    return connections * WINDOW_BYTES / round_trip_s


def _slow_start_trips(num_bytes: float) -> float:
    """Return the round trips that are lost until so many bytes have left, or can be under way.

    The window doubles in each round trip. Before it is W, it has carried W in all: the work of one
    round trip, which is not lost.
    """
    return math.log2(max(1.0, num_bytes / (2 * INITIAL_WINDOW_BYTES)))


def _tcp_startup_s(rate: float, round_trip_s: float) -> float:
    """Return what a large transfer loses to slow start after a pause.

    Args:
        rate: bytes per second of its path. Connections that share it start side by side.
    """
    return round_trip_s * _slow_start_trips(min(rate * round_trip_s, WINDOW_BYTES))


def tolerated_loss(rate: float, connections: int, round_trip_s: float) -> float:
    """Return the share of lost packets above which so many connections cannot keep a rate."""
    window = rate * round_trip_s / connections / SEGMENT_BYTES
    reno = (1.2 / window) ** 2
    cubic = round_trip_s * math.pow(1.054 / window, 4 / 3)
    return min(1.0, max(reno, cubic))


@dataclass(frozen=True, slots=True)
class SimPath:
    """The way from one worker to another.

    Args:
        links: indices into `SimPaths.capacity`.
        rate: that of the narrowest of them.
        latency_ns: one way.
        startup_ns: see `PairLink.startup`.
        via: the worker at whose site it is relayed; None: it passes no such site.
        is_local: both ends are on one host.
    """

    links: tuple[int, ...]
    rate: int
    latency_ns: int = 0
    startup_ns: int = 0
    via: int | None = None
    is_local: bool = False

    def wait_ns(self, num_bytes: int, *, after_pause: bool) -> int:
        """Return the part of the startup that a payload of this size loses."""
        if not after_pause:
            return 0  # a receiver grants room ahead, so no payload waits for an answer
        if num_bytes > LARGE_ABOVE_BYTES:
            return self.startup_ns
        return min(self.startup_ns, round(_slow_start_trips(num_bytes) * 2 * self.latency_ns))


class SimPaths(dict[Pair, SimPath]):
    """The paths by (source, destination); each is worked out when it is first asked for.

    Args:
        num_workers: syncers included.
        colocated, hosts: see `SimNetwork`.

    Attributes:
        capacity: the bandwidth of each link: uploads, downloads, and then those of single paths.
    """

    def __init__(
        self,
        settings: Network,
        num_workers: int,
        colocated: Iterable[Pair] = (),
        hosts: Mapping[int, int] | None = None,
    ) -> None:
        self._hosts = hosts or {}
        self._connections = settings.connections
        self._given = {pair: link for link in settings.pairs for pair in link.directions()}
        self._local = {pair for ends in colocated for pair in (ends, ends[::-1])} - {*self._given}
        self._relayed = set(settings.relayed_pairs())
        relay = settings.relay or RelayLink()
        self._via = relay.worker
        own = {link.worker: link for link in settings.workers}
        ends: list[WorkerLink | RelayLink] = [
            own.get(worker) or WorkerLink(worker=worker) for worker in range(num_workers)
        ]
        ends.append(relay)  # its own link, which is unused where it stands at a site
        self._relay = num_workers if relay.worker is None else relay.worker
        common = settings.bandwidth
        uploads = [_first(end.upload, end.bandwidth, settings.upload, common) for end in ends]
        downloads = [_first(end.download, end.bandwidth, settings.download, common) for end in ends]
        self.capacity = [round(rate * RATE_PER_BYTE_PER_S) for rate in uploads + downloads]
        self._latencies_ns = [to_ns(_first(end.latency, settings.latency)) for end in ends]
        self._narrow = {
            pair: self._new_link(link.bandwidth)
            for pair, link in self._given.items()
            if link.bandwidth is not None
        }

    def sites_of(self, pair: Pair) -> Pair:
        """Return the peers whose links a pair uses."""
        return self._hosts.get(pair[0], pair[0]), self._hosts.get(pair[1], pair[1])

    def __missing__(self, pair: Pair) -> SimPath:
        sites = self.sites_of(pair)
        is_local = pair in self._local or sites[0] == sites[1]
        self[pair] = path = self._local_path() if is_local else self._remote_path(sites)
        return path

    def _local_path(self) -> SimPath:
        link = self._new_link(BANDWIDTH_MAX)
        return SimPath((link,), self.capacity[link], is_local=True)

    def _remote_path(self, pair: Pair) -> SimPath:
        given = self._given.get(pair)
        via = None
        if pair in self._relayed:
            given = given if given is not None and given.relayed else None
            links, latency_ns = self._through_relay(pair, given)
            via = self._via
        else:
            links, latency_ns = self._leg(pair)
        round_trip_s = 2 * latency_ns / 1e9
        has_tcp = self._connections is not None and latency_ns > 0
        if has_tcp and (given is None or given.limit is None):  # a measured rate includes it
            windows = _window_rate(self._connections or 1, round_trip_s)
            links.append(self._new_link(min(windows, BANDWIDTH_MAX)))
        rate = min(self.capacity[link] for link in links)
        startup_s = _tcp_startup_s(rate / RATE_PER_BYTE_PER_S, round_trip_s) if has_tcp else 0.0
        if given is not None and given.startup is not None:
            startup_s = given.startup
        return SimPath(tuple(links), rate, latency_ns, to_ns(startup_s), via)

    def _leg(self, pair: Pair) -> tuple[list[int], int]:
        """Return the links and the latency of the direct way."""
        src, dst = pair
        links = [src, len(self._latencies_ns) + dst]
        if pair in self._narrow:
            links.append(self._narrow[pair])
        given = self._given.get(pair)
        if given is not None and given.latency is not None:
            return links, to_ns(given.latency)
        return links, max(self._latencies_ns[src], self._latencies_ns[dst])

    def _through_relay(self, pair: Pair, given: PairLink | None) -> tuple[list[int], int]:
        """Return the links and the latency of both legs, with what is `given` for the whole."""
        links = list[int]()
        latency_ns = 0
        for leg in ((pair[0], self._relay), (self._relay, pair[1])):
            used, leg_ns = self._leg(leg)
            own = self._given.get(leg)
            if own is not None and own.bandwidth is not None and own.is_limited_by_tcp:
                # Relayed bytes have connections of their own, and take nothing from the leg's.
                used[-1] = self._new_link(own.bandwidth)
            links += used
            latency_ns += leg_ns
        if given is not None and given.bandwidth is not None:
            links.append(self._narrow[pair])
        if given is not None and given.latency is not None:
            latency_ns = to_ns(given.latency)
        return links, latency_ns

    def _new_link(self, bytes_per_s: float) -> int:
        self.capacity.append(round(bytes_per_s * RATE_PER_BYTE_PER_S))
        return len(self.capacity) - 1


def _first(*choices: float | None) -> float:
    return next(choice for choice in choices if choice is not None)
