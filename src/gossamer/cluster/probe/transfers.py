"""Measures a path by sending as a run does: large payloads, back to back.

1. Each site in turn sends until the number of connections has settled, and the other has timed what
   it receives for a while after that: the rate. Endless streams in both directions would show how
   they divide a relay or a processor, which in a run each has to itself once the other has ended.
2. On a long path both pause, as for a round's training, and then send for a few seconds. What that
   takes beyond latency and rate is the startup: mostly TCP's slow start.
   They send at the same time, as in a run, unless they would share a relay's link.

Before that, `measure_link` finds the latency and the rate of single transfers, over any transport.

`TcpWatch` reads the kernel's counts for the connections on which a site sends, in two phases. While
there is only one connection, they show what holds a single connection back. Later the link may be
full, which makes queues and loses packets by itself.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Coroutine, Hashable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import fmean
from typing import Any, get_args

import torch
from torch import Tensor

from gossamer.cluster.net.socket_info import TcpUsage
from gossamer.cluster.probe.findings import Finding, TcpEvidence
from gossamer.cluster.relay.tunnels import PathKind, worst_path
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.growth import PathState
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.context import Transfer
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.errors import PayloadCorrupt
from gossamer.runtime.messaging.transport import Transport

_PINGS = 5
_FIRST_BYTES = 1 << 16
_BYTES_MAX = 1 << 26
_GROWTH_MAX = 16.0
_STEPS = 1000  # messages of one kind in a measurement, at most
ANSWER_S = 30.0
Usages = Mapping[Hashable, TcpUsage]  # by connection
LIMITS = Limits(chunked_max=1)  # a slow link multiplies it
"""For the probe's transport: also on a slow link its payloads go the way of a run's large ones."""

LONGEST_S = 360.0  # of one measurement

# Durations in round trips, as TCP and the search for the number of connections proceed by those.
_AHEAD_TRIPS = 16  # under way: a message takes several, and queues lengthen them
_SETTLE_TRIPS, _SETTLE_LEAST_S = 200, 20.0  # at most; a search has five steps
_WARM_TRIPS = 8  # for the slow start of the last connections
_STEADY_TRIPS = 30
_BURST_TRIPS = 15
_PAUSE_TRIPS = 3
_TRIP_MAX_S = 0.5
_LONG_TRIP_S = 0.015  # with a shorter one the startup is lost in the noise

_BURSTS = 2
_PIECES_AHEAD = 8
_PIECE_BYTES_MAX, _AHEAD_BYTES_MAX = 16 << 20, 256 << 20  # the receiver holds the latter in memory
_THIN_AHEAD_BYTES, _THIN_AHEAD_S = 4 << 20, 4.0  # a slow link's queue holds many round trips
_LOOK_S = 0.05


@dataclass(frozen=True, slots=True)
class LinkSpeed:
    """A link's one-way latency in seconds, and its bytes per second with traffic both ways."""

    latency_s: float
    rate: float


async def measure_link(
    transport: Transport, me: int, peer: int, *, turn: int = 0, seconds: float = 1.0
) -> LinkSpeed:
    """Measure the link to `peer`, which has to call this function too.

    Args:
        turn: the number of this measurement; each turn has its own tags.
        seconds: the target duration of the longest transfer. It takes longer on links of less than
            64 KiB in that time.

    Raises `CommError` where nothing, or not everything, gets through.
    """
    first = turn * _STEPS
    if me < peer:
        latency_s = await _ping(transport, peer, first)
        await _answer_pings(transport, peer, first)
    else:
        await _answer_pings(transport, peer, first)
        latency_s = await _ping(transport, peer, first)
    sending = asyncio.ensure_future(_send(transport, peer, first, seconds))
    taking = asyncio.ensure_future(_take(transport, peer, first))
    try:
        await taking
        return LinkSpeed(latency_s, await sending)
    finally:
        for task in (sending, taking):
            task.cancel()
        await asyncio.gather(sending, taking, return_exceptions=True)


def noise(num_bytes: int) -> Tensor:
    """Return a multiple of `_FIRST_BYTES` bytes; a link that compresses is too fast for zeros."""
    block = torch.randint(0, 256, (_FIRST_BYTES,), dtype=torch.uint8, device="cpu")
    return block.repeat(num_bytes // _FIRST_BYTES)


async def _ping(transport: Transport, peer: int, first: int) -> float:
    """Return half of the shortest round-trip time."""
    loop = asyncio.get_running_loop()
    trips = list[float]()
    for step in range(first, first + _PINGS):
        began_s = loop.time()
        transport.send(peer, Tag("ping", 0, step), torch.zeros(1, device="cpu"), traffic=CONTROL)
        await transport.recv(peer, Tag("pong", 0, step), ANSWER_S)
        trips.append(loop.time() - began_s)
    return min(trips) / 2


async def _answer_pings(transport: Transport, peer: int, first: int) -> None:
    for step in range(first, first + _PINGS):
        await transport.recv(peer, Tag("ping", 0, step), ANSWER_S)
        transport.send(peer, Tag("pong", 0, step), torch.zeros(1, device="cpu"), traffic=CONTROL)


async def _send(transport: Transport, peer: int, first: int, seconds: float) -> float:
    """Send growing payloads until one takes long enough, and return the rate.

    The rate comes from the difference between the last two transfers, which cancels the fixed cost
    of a transfer and its slow start.
    """
    loop = asyncio.get_running_loop()
    size = _FIRST_BYTES
    step = first
    earlier = (0, 0.0)
    while True:
        payload = noise(size)
        began_s = loop.time()
        await transport.send(peer, Tag("bulk", 0, step), payload).delivered()
        took_s = max(loop.time() - began_s, 1e-6)
        step += 1
        if took_s >= seconds or size == _BYTES_MAX:
            break
        earlier = (size, took_s)
        growth = min(max(1.25 * seconds / took_s, 2.0), _GROWTH_MAX)
        size = min(round(size * growth / _FIRST_BYTES) * _FIRST_BYTES, _BYTES_MAX)
    await transport.send(peer, Tag("bulk", 0, step), payload[:1]).delivered()
    more, longer_s = size - earlier[0], took_s - earlier[1]
    return more / longer_s if longer_s > took_s / 4 else size / took_s


async def _take(transport: Transport, peer: int, first: int) -> None:
    """Receive the peer's payloads, up to the single byte that marks their end."""
    for step in range(first, first + _STEPS):
        if (await transport.recv(peer, Tag("bulk", 0, step), ANSWER_S)).numel() == 1:
            return


class TcpWatch:
    """Collects evidence from its creation on.

    Args:
        read: returns the usage of the open connections.
    """

    def __init__(self, read: Callable[[], Usages]) -> None:
        self._read = read
        self._at_start = read()
        self._alone: TcpUsage | None = None  # of the first connection, while it was the only one
        self._has_grown = False
        self._at_steady: Usages | None = None
        self._trips_s: list[float] = []  # since then

    def look(self) -> None:
        """Take a reading; call it several times in a second."""
        if self._at_steady is not None:
            self._trips_s += [usage.round_trip_s for usage in self._used_since(self._at_steady)]
        elif not self._has_grown:
            used = self._used_since(self._at_start)
            self._has_grown = len(used) > 1
            self._alone = used[0] if len(used) == 1 else self._alone

    def begin_steady(self) -> None:
        """Note that the number of connections has settled."""
        self._at_steady = self._read()

    def evidence(self) -> TcpEvidence | None:
        """Return what the kernel has counted; None if it tells nothing."""
        self.look()
        used = self._used_since(self._at_steady or {})
        if not used or not self._trips_s:
            return None
        alone = used if self._alone is None else [self._alone]
        return TcpEvidence(
            least_round_trip_s=min(usage.least_round_trip_s for usage in used),
            round_trip_s=fmean(self._trips_s),
            loss=_loss(used),
            window_limited=_window_limited(used),
            loss_alone=_loss(alone),
            window_limited_alone=_window_limited(alone),
            congestion_control=used[0].congestion_control,
        )

    def _used_since(self, earlier: Usages) -> list[TcpUsage]:
        usages = [usage.since(earlier.get(key)) for key, usage in self._read().items()]
        return [usage for usage in usages if usage.segments]


def _loss(usages: Sequence[TcpUsage]) -> float:
    return min(1.0, sum(u.repeated for u in usages) / sum(u.segments for u in usages))


def _window_limited(usages: Sequence[TcpUsage]) -> float:
    busy_s = sum(usage.busy_s for usage in usages)
    return min(1.0, sum(usage.window_limited_s for usage in usages) / busy_s) if busy_s else 0.0


async def measure_path(
    transport: GrpcTransport, peer: int, *, turn: int = 0, seconds: float = 1.0
) -> Finding:
    """Measure the path to `peer`, which has to call this function too.

    Args:
        transport: a transport with `LIMITS`.
        turn: the number of this measurement; each turn has its own tags.
        seconds: how long the rate of a short path is measured; a long one takes longer.

    Raises `CommError` where nothing, or not everything, gets through.
    """
    return await _Measurement(transport, peer, turn, seconds).run()


class _Measurement:
    """One site's part in measuring one pair."""

    def __init__(self, transport: GrpcTransport, peer: int, turn: int, seconds: float) -> None:
        self._transport = transport
        self._peer = peer
        self._route = next(route for route in transport.routes if route.worker == peer)
        self._turn = turn
        self._seconds = seconds
        self._now = asyncio.get_running_loop().time
        self._tcp = TcpWatch(self._usages)
        self._noise = noise(_PIECE_BYTES_MAX)
        self._late_s: list[float] = []  # after short sleeps
        self._trip_s = 0.0  # the same at both sites

    async def run(self) -> Finding:
        watching = asyncio.ensure_future(self._watch())
        try:
            return await self._measure()
        finally:
            watching.cancel()

    async def _measure(self) -> Finding:
        own = self._transport.worker
        # The search for a path to a data port takes seconds where a firewall drops packets.
        await _together(self._send("opening", 0.0, most_bytes=1), self._take("opening"))
        first = await measure_link(
            self._transport, own, self._peer, turn=self._turn, seconds=self._seconds / 2
        )
        kinds: tuple[PathKind, ...] = get_args(PathKind)
        self._tell("path", first.latency_s, kinds.index(self._route.path))
        peers_latency_s, peers_kind = await self._hear("path", 2)
        kind = worst_path([self._route.path, kinds[min(int(peers_kind), len(kinds) - 1)]])
        if kind == "relayed" and 0 in (own, self._peer):  # by worker 0 itself: no third site
            kind = "tunnel"
        self._trip_s = min(first.latency_s + peers_latency_s, _TRIP_MAX_S)
        if own > self._peer:
            await _together(self._time_arrivals(), self._take("stream"))
        following = asyncio.ensure_future(self._follow_departures())
        await _together(following, self._send("stream", first.rate, until=following.done))
        if own < self._peer:
            await _together(self._time_arrivals(), self._take("stream"))
        rate, path, tcp = following.result()
        if not rate > 0:
            raise PayloadCorrupt(f"worker {self._peer} has measured no rate")
        startup_s = 0.0
        if self._trip_s >= _LONG_TRIP_S:
            burst = partial(self._burst, rate=rate, takes_turns=kind == "relayed")
            lost_s = fmean([await burst(f"burst{i}") for i in range(_BURSTS)])
            startup_s = max(lost_s - 2 * first.latency_s, 0.0)
        return Finding(
            latency_s=first.latency_s,
            rate=rate,
            startup_s=startup_s,
            path=kind,
            connections=None if path is None else path.connections,
            connection_rate=None if path is None else path.connection_rate,
            is_settled=path is None or path.is_settled,
            tcp=tcp,
            lateness_s=fmean(self._late_s or [0.0]),
        )

    # ------------------------------------------------------------------------------------ receiving

    async def _time_arrivals(self) -> None:
        """Wait until the peer's connections have settled, and tell it the rate from then."""
        await self._hear("steady", 0, LONGEST_S)
        achieved = self._route.achieved
        bytes_before = achieved.num_bytes
        before_s = achieved.seconds
        await asyncio.sleep(max(_STEADY_TRIPS * self._trip_s, self._seconds))
        while achieved.num_bytes - bytes_before < 2 * _FIRST_BYTES or achieved.seconds == before_s:
            await asyncio.sleep(_LOOK_S)
        rate = (achieved.num_bytes - bytes_before) / (achieved.seconds - before_s)
        self._tell("rate", rate)

    async def _take(self, kind: str) -> None:
        """Receive and drop the peer's payloads, up to the single byte that marks their end."""
        part = 0
        while (await self._transport.recv(self._peer, self._tag(kind, part), ANSWER_S)).numel() > 1:
            part += 1

    # -------------------------------------------------------------------------------------- sending

    async def _follow_departures(self) -> tuple[float, PathState | None, TcpEvidence | None]:
        """Return the rate that the peer has measured, the connections, and the kernel's counts."""
        path = await self._settled_path()
        await asyncio.sleep(max(_WARM_TRIPS * self._trip_s, self._seconds / 4))
        self._tell("steady")
        self._tcp.begin_steady()
        (rate,) = await self._hear("rate", 1, LONGEST_S)
        return rate, path, self._tcp.evidence()

    async def _settled_path(self) -> PathState | None:
        """Return the state of the connections to the peer when they have settled, or too late."""
        until_s = self._now() + max(_SETTLE_TRIPS * self._trip_s, _SETTLE_LEAST_S)

        async def when(*, is_settled: bool) -> PathState | None:
            while (path := self._path()) and path.is_settled != is_settled:
                if self._now() >= until_s:
                    break
                await asyncio.sleep(_LOOK_S)
            return path

        first = await when(is_settled=True)
        is_long = self._trip_s >= _LONG_TRIP_S
        if first is None or first.connections > 1 or first.connection_rate is None or not is_long:
            return first
        # One lucky connection can end a search on a lossy link. A run soon searches again, too.
        await when(is_settled=False)
        second = await when(is_settled=True)
        return second if second is not None and second.is_settled else first

    def _path(self) -> PathState | None:
        """Return the state of the connections to the peer; None if payloads go in chunks."""
        path = self._transport.data_ends.path(self._route.name)
        return None if path is None or math.isinf(path.round_trip_s) else path

    async def _watch(self) -> None:
        """Read the kernel's counts, and note how late this process is woken; until cancelled."""
        while True:
            self._tcp.look()
            due_s = self._now() + _LOOK_S
            await asyncio.sleep(_LOOK_S)
            self._late_s.append(max(self._now() - due_s, 0.0))

    def _usages(self) -> Usages:
        connections = self._transport.data_ends.connections(self._route.name)
        return {each: usage for each in connections if (usage := each.usage()) is not None}

    async def _burst(self, kind: str, rate: float, *, takes_turns: bool) -> float:
        """Send for a few seconds after a pause, and return the time beyond that of the bytes."""
        self._tell(f"before-{kind}")
        await self._hear(f"before-{kind}", 0, LONGEST_S)
        await asyncio.sleep(max(_PAUSE_TRIPS * self._trip_s, self._seconds))
        num_bytes = round(rate * max(_BURST_TRIPS * self._trip_s, 2 * self._seconds))
        taking = asyncio.ensure_future(self._take(kind))

        async def send() -> tuple[int, float]:
            if takes_turns and self._transport.worker > self._peer:
                await taking
            return await self._send(kind, rate, most_bytes=num_bytes)

        sending = asyncio.ensure_future(send())
        await _together(sending, taking)
        sent_bytes, took_s = sending.result()
        return took_s - sent_bytes / rate

    async def _send(
        self,
        kind: str,
        rate: float,
        *,
        until: Callable[[], bool] = lambda: False,
        most_bytes: float = math.inf,
    ) -> tuple[int, float]:
        """Keep the path full, and return the bytes and the seconds until the last had arrived.

        As much is under way as has lately arrived, which grows with the connections.

        Args:
            rate: the least that is expected.
        """
        ahead_s = max(_AHEAD_TRIPS * self._trip_s, self._seconds / 4)
        least = max(rate * ahead_s, min(rate * _THIN_AHEAD_S * self._seconds, _THIN_AHEAD_BYTES))
        under_way: deque[tuple[int, Transfer]] = deque()
        arrived: deque[tuple[float, int]] = deque()  # within `ahead_s`: when, and the bytes
        began_s = self._now()
        sent_bytes = part = 0
        while True:
            while arrived and arrived[0][0] < self._now() - ahead_s:
                arrived.popleft()
            ahead = min(max(least, sum(size for _, size in arrived)), _AHEAD_BYTES_MAX)
            has_room = len(under_way) < 2 or sum(size for size, _ in under_way) < ahead
            if has_room and sent_bytes < most_bytes and not until():
                size = min(ahead / _PIECES_AHEAD, _PIECE_BYTES_MAX, most_bytes - sent_bytes)
                piece = self._noise[: max(round(size), _FIRST_BYTES)]
                transfer = self._transport.send(self._peer, self._tag(kind, part), piece)
                under_way.append((piece.nbytes, transfer))
                sent_bytes += piece.nbytes
                part += 1
            elif under_way:
                num_bytes, transfer = under_way.popleft()
                await transfer.delivered()
                arrived.append((self._now(), num_bytes))
            else:
                self._transport.send(self._peer, self._tag(kind, part), self._noise[:1])
                return sent_bytes, self._now() - began_s

    # ---------------------------------------------------------------------------- control messages

    def _tag(self, kind: str, part: int = 0) -> Tag:
        return Tag(kind, 0, self._turn, segment=part)

    def _tell(self, kind: str, *numbers: float) -> None:
        payload = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        self._transport.send(self._peer, self._tag(kind), payload, traffic=CONTROL)

    async def _hear(self, kind: str, count: int, timeout_s: float = ANSWER_S) -> list[float]:
        """Return the `count` numbers of the peer's message. Raises `CommError`."""
        payload = await self._transport.recv(self._peer, self._tag(kind), timeout_s)
        if payload.shape != (count,) or not bool(((payload >= 0) & payload.isfinite()).all()):
            raise PayloadCorrupt(f"worker {self._peer} sends something else than its {kind}")
        return [float(number) for number in payload]


async def _together(*works: asyncio.Future[Any] | Coroutine[Any, Any, Any]) -> None:
    """Wait for all. The first error ends the others, and is raised."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
