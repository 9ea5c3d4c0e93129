"""Measures latency and rate between every two sites, before there is a run.

Worker 0 listens, and the others join it. It names the pairs that measure at the same time, so that
no two of them share a site's link, and collects what they found. Everything is sent by the
transport of a run, with the same ports and certificates.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from gossamer.cluster.net.addresses import dial, is_loopback, reachable, split_address
from gossamer.cluster.net.certs import Credentials, worker_name
from gossamer.cluster.net.tls_diagnosis import tls_fault
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.comm.tags import Tag
from gossamer.comm.traffic import CONTROL
from gossamer.errors import CommError, ConfigError, RunFailed
from gossamer.runtime.transport import Transport

_PINGS = 5
_FIRST_BYTES = 1 << 16
_BYTES_MAX = 1 << 26
_GROWTH_MAX = 16.0
_STEPS = 1000  # messages of one kind in a measurement, at most
_ANSWER_S = 30.0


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


async def _ping(transport: Transport, peer: int, first: int) -> float:
    """Return half of the shortest round-trip time."""
    loop = asyncio.get_running_loop()
    trips = list[float]()
    for step in range(first, first + _PINGS):
        began_s = loop.time()
        transport.send(peer, Tag("ping", 0, step), torch.zeros(1, device="cpu"), traffic=CONTROL)
        await transport.recv(peer, Tag("pong", 0, step), _ANSWER_S)
        trips.append(loop.time() - began_s)
    return min(trips) / 2


async def _answer_pings(transport: Transport, peer: int, first: int) -> None:
    for step in range(first, first + _PINGS):
        await transport.recv(peer, Tag("ping", 0, step), _ANSWER_S)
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
    # Links that compress would be too fast for zeros.
    noise = torch.randint(0, 256, (_FIRST_BYTES,), dtype=torch.uint8, device="cpu")
    while True:
        payload = noise.repeat(size // _FIRST_BYTES)
        began_s = loop.time()
        await transport.send(peer, Tag("bulk", 0, step), payload).delivered()
        took_s = max(loop.time() - began_s, 1e-6)
        step += 1
        if took_s >= seconds or size == _BYTES_MAX:
            break
        earlier = (size, took_s)
        growth = min(max(1.25 * seconds / took_s, 2.0), _GROWTH_MAX)
        size = min(round(size * growth / _FIRST_BYTES) * _FIRST_BYTES, _BYTES_MAX)
    await transport.send(peer, Tag("bulk", 0, step), noise.new_zeros(1)).delivered()
    more, longer_s = size - earlier[0], took_s - earlier[1]
    return more / longer_s if longer_s > took_s / 4 else size / took_s


async def _take(transport: Transport, peer: int, first: int) -> None:
    """Receive the peer's payloads, up to the single byte that marks their end."""
    for step in range(first, first + _STEPS):
        if (await transport.recv(peer, Tag("bulk", 0, step), _ANSWER_S)).numel() == 1:
            return


WORKERS_MAX = 64
PATIENCE_S = 600.0  # for sites to come, and for worker 0 to be there
_TURN_S = 90.0  # for all pairs of a turn to be done, or to have failed
_DIAL_S = 5.0
_GRACE_S = 2.0
_RUN = "probe"
_NO_PARTNER = -1
_LATENCY_MAX_S, _RATE_MAX = 60.0, 1e12

Notify = Callable[[str], object]


@dataclass(frozen=True)
class MeasuredLinks:
    """The measured links between all sites.

    Args:
        addresses: by worker.
        latencies: [M, M], seconds one way from row to column; 0 on the diagonal.
        rates: [M, M], bytes per second; 0 where a path could not be measured.
    """

    addresses: tuple[str, ...]
    latencies: list[list[float]]
    rates: list[list[float]]

    def unreachable(self) -> list[tuple[int, int]]:
        """Return the (source, destination) pairs between which nothing, or not all, got through."""
        sites = range(len(self.addresses))
        return [(i, j) for i in sites for j in sites if i != j and not self.rates[i][j] > 0]

    def check(self) -> None:
        """Raise `RunFailed` naming the pairs that cannot reach each other, and what to look at."""
        pairs = sorted({(min(pair), max(pair)) for pair in self.unreachable()})
        if pairs:
            named = "; ".join(
                f"workers {i} ({self.addresses[i]}) and {j} ({self.addresses[j]})" for i, j in pairs
            )
            raise RunFailed(
                f"no connection between {named}; look at the firewalls and port forwarding of "
                f"these addresses, and at --advertise of the sites; nothing was written"
            )


def turns(num_workers: int) -> list[list[int]]:
    """Return each worker's partner in each turn, -1 for none, so that all pairs meet once."""
    size = num_workers + num_workers % 2
    ring = list(range(size))
    found = []
    for _ in range(size - 1):
        partners = [_NO_PARTNER] * size
        for first, second in zip(ring[: size // 2], reversed(ring[size // 2 :]), strict=True):
            partners[first], partners[second] = second, first
        found.append([p if p < num_workers else _NO_PARTNER for p in partners[:num_workers]])
        ring = [ring[0], ring[-1], *ring[1:-1]]
    return found


class Probe:
    """One site's part in measuring all links.

    Args:
        worker: this site's index; 0 listens, the others join it.
        listen: HOST:PORT.
        advertise: where the others reach this site, if that differs.
        credentials: the worker's certificate; None only on this machine.
        tell: called with each line of progress.
        seconds: the target duration of a measurement's longest transfer.

    Raises `ConfigError`.
    """

    def __init__(
        self,
        worker: int,
        *,
        listen: str,
        advertise: str | None = None,
        credentials: Credentials | None = None,
        tell: Notify = lambda line: None,
        seconds: float = 1.0,
    ) -> None:
        self.worker = worker
        self._advertise = advertise
        self._credentials = credentials
        self._notify = tell
        self._seconds = seconds
        self._transport = GrpcTransport(
            worker, _RUN, listen=listen, advertise=advertise, credentials=credentials, warn=tell
        )

    async def _start(self) -> str:
        address = await self._transport.start()
        return self._advertise or reachable(address)

    # ------------------------------------------------------------------------------------- worker 0

    async def lead(
        self, num_workers: int, on_start: Notify = lambda address: None
    ) -> MeasuredLinks:
        """Wait for the others, have all pairs measured, and return the result.

        Raises `RunFailed` if a site does not join, or leaves.
        """
        if not 2 <= num_workers <= WORKERS_MAX:
            raise ConfigError(f"--workers: from 2 to {WORKERS_MAX} sites; got {num_workers}")
        try:
            address = await self._start()
            on_start(address)
            others = range(1, num_workers)
            joined = await asyncio.gather(*(self._admit(i, address) for i in others))
            addresses = (address, *joined)
            for i in others:
                self._send(i, "roster", 0, _as_bytes(json.dumps(addresses)))
            zeros = [[0.0] * num_workers for _ in range(num_workers)]
            measured = MeasuredLinks(addresses, zeros, [list(row) for row in zeros])
            schedule = turns(num_workers)
            for turn, partners in enumerate(schedule):
                pairs = [f"{i}-{j}" for i, j in enumerate(partners) if i < j]
                self._notify(f"turn {turn + 1} of {len(schedule)}: pairs {', '.join(pairs)}")
                await self._turn(turn, partners, measured)
            for i in others:
                result = torch.tensor(
                    [measured.latencies, measured.rates], dtype=torch.float64, device="cpu"
                )
                self._send(
                    i, "turn", len(schedule), torch.tensor([], dtype=torch.int64, device="cpu")
                )
                self._send(i, "result", 0, result)
            await self._transport.settled()
            return measured
        finally:
            await self._transport.close(_GRACE_S)

    async def _admit(self, worker: int, own_address: str) -> str:
        """Wait until a worker has joined, and return its address."""
        try:
            hello = await self._transport.recv(worker, Tag("hello", 0), PATIENCE_S)
            address = _as_text(hello)
            self._transport.set_peer(worker, address)
        except CommError:
            raise RunFailed(
                f"worker {worker} has not come within {PATIENCE_S:g} s; start it there with "
                f"--join {own_address} --index {worker}"
            ) from None
        self._notify(f"worker {worker} is here, at {address}")
        return address

    async def _turn(self, turn: int, partners: list[int], measured: MeasuredLinks) -> None:
        for i in range(1, len(partners)):
            self._send(i, "turn", turn, torch.tensor(partners, dtype=torch.int64, device="cpu"))
        reports = await asyncio.gather(
            self._measure(turn, partners[0]),
            *(self._report(i, turn) for i in range(1, len(partners))),
        )
        for i, (partner, report) in enumerate(zip(partners, reports, strict=True)):
            if partner != _NO_PARTNER:
                latency_s, rate = (float(number) for number in report)
                if not (0 <= latency_s <= _LATENCY_MAX_S and 0 <= rate <= _RATE_MAX):
                    raise RunFailed(f"worker {i} reports {latency_s} s and {rate} B/s; is it ours?")
                measured.latencies[i][partner] = latency_s
                measured.rates[i][partner] = rate

    async def _report(self, worker: int, turn: int) -> Tensor:
        try:
            report = await self._transport.recv(worker, Tag("report", 0, turn), _TURN_S)
        except CommError as error:
            raise RunFailed(f"worker {worker} is gone ({error}); start all sites again") from None
        if report.shape != (2,) or report.dtype != torch.float64:
            raise RunFailed(f"worker {worker} sends something else than a measurement")
        return report

    # ----------------------------------------------------------------------------------- the others

    async def follow(self, leader: str) -> MeasuredLinks:
        """Join worker 0 at `leader`, measure as it says, and return the whole result.

        Raises `ConfigError` where the connection is refused for good, and `RunFailed`.
        """
        try:
            address = await self._start()
            if is_loopback(split_address(address)[0]) and not is_loopback(split_address(leader)[0]):
                raise ConfigError(
                    f"the other sites cannot reach {address}; give --listen 0.0.0.0:7701 and "
                    f"--advertise with this site's own address"
                )
            self._transport.set_peer(0, leader)
            await self._wait_for_leader(leader)
            self._send(0, "hello", 0, _as_bytes(address))
            self._notify(f"joined {leader} as worker {self.worker}")
            addresses = _addresses(await self._transport.recv(0, Tag("roster", 0), PATIENCE_S))
            if self.worker >= len(addresses):
                raise ConfigError(
                    f"worker {self.worker} is too many: the probe has {len(addresses)} sites"
                )
            for i, other in enumerate(addresses):
                if i not in (0, self.worker):
                    self._transport.set_peer(i, other)
            await self._follow_turns(len(addresses))
            result = await self._transport.recv(0, Tag("result", 0), _TURN_S)
            if result.shape != (2, len(addresses), len(addresses)):
                raise RunFailed(f"worker 0 at {leader} sends something else than a result")
            latencies, rates = result.tolist()
            return MeasuredLinks(addresses, latencies, rates)
        except CommError as error:
            raise RunFailed(f"worker 0 at {leader} is out of reach: {error}") from None
        finally:
            await self._transport.close(_GRACE_S)

    async def _wait_for_leader(self, leader: str) -> None:
        """Wait until worker 0 listens, and check that it accepts this site's certificate."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + PATIENCE_S
        notified = False
        while (answer := await dial(leader, _DIAL_S)) != "accepted":
            if loop.time() > until_s:
                raise RunFailed(
                    f"nobody listens at {leader} ({answer}); look at the address, the firewall and "
                    f"the port forwarding there"
                )
            if not notified:
                self._notify(f"waiting for {leader} ({answer})")
                notified = True
            await asyncio.sleep(1.0)
        with contextlib.suppress(TimeoutError):
            fault = await tls_fault(leader, self._credentials, _DIAL_S, worker_name(0))
            if fault is not None:
                raise ConfigError(fault)

    async def _follow_turns(self, num_workers: int) -> None:
        for turn in range(num_workers + 1):
            partners = (await self._transport.recv(0, Tag("turn", 0, turn), PATIENCE_S)).tolist()
            if not partners:
                return
            partner = partners[self.worker] if len(partners) == num_workers else self.worker
            if partner == self.worker or not _NO_PARTNER <= partner < num_workers:
                raise RunFailed(f"worker 0 names {partners} as partners, which makes no sense")
            if partner != _NO_PARTNER:
                self._notify(f"measuring the path to worker {partner}")
            self._send(0, "report", turn, await self._measure(turn, partner))

    # ----------------------------------------------------------------------------------------- both

    async def _measure(self, turn: int, partner: int) -> Tensor:
        """Return (latency, rate) to the partner; zeros where nothing gets through."""
        found = torch.zeros(2, dtype=torch.float64, device="cpu")
        if partner != _NO_PARTNER:
            with contextlib.suppress(CommError, TimeoutError):
                async with asyncio.timeout(_TURN_S * 2 / 3):
                    speed = await measure_link(
                        self._transport, self.worker, partner, turn=turn, seconds=self._seconds
                    )
                found = torch.tensor(
                    [speed.latency_s, speed.rate], dtype=torch.float64, device="cpu"
                )
        return found

    def _send(self, worker: int, kind: str, step: int, payload: Any) -> None:
        self._transport.send(worker, Tag(kind, 0, step), payload, traffic=CONTROL)


def _as_bytes(text: str) -> Tensor:
    return torch.tensor(list(text.encode()), dtype=torch.uint8, device="cpu")


def _as_text(payload: Tensor) -> str:
    """Return the text of a message. Raises `RunFailed` if it is not ASCII text."""
    try:
        return bytes(payload.tolist()).decode("ascii")
    except (ValueError, TypeError):
        raise RunFailed(
            "a site sends something else than an address; is it of this version?"
        ) from None


def _addresses(payload: Tensor) -> tuple[str, ...]:
    """Return the sites' addresses from worker 0's message. Raises `RunFailed`, `ConfigError`."""
    try:
        found = json.loads(_as_text(payload))
    except ValueError:
        found = None
    if not isinstance(found, list) or not all(isinstance(item, str) for item in found):
        raise RunFailed("worker 0 sends something else than the sites' addresses")
    for address in found:
        split_address(address)
    return tuple(found)
