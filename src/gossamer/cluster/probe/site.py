"""One site's part in measuring the paths between all sites.

Worker 0 listens, and the others join it. It names the pairs that measure at the same time, so that
no two of them share a site's link, and collects what they found. Everything is sent by the
transport of a run, with the same ports and certificates. With certificates worker 0 is also the
relay, as a run's coordinator is, for the sites that accept no connection.
"""

import asyncio
import contextlib
import json
from collections.abc import Callable, Collection
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError
from torch import Tensor

from gossamer.cluster.net.addresses import (
    checked_data_port,
    dial,
    is_loopback,
    join_address,
    reachable,
    split_address,
)
from gossamer.cluster.net.certs import Credentials, protected_address, worker_name
from gossamer.cluster.net.proxy import checked_proxy, connect_by_proxy
from gossamer.cluster.net.sockets import listen_at
from gossamer.cluster.net.tls_diagnosis import tls_fault
from gossamer.cluster.net.validity import read_editions
from gossamer.cluster.probe.findings import Finding, MeasuredLinks
from gossamer.cluster.probe.transfers import ANSWER_S, LIMITS, LONGEST_S, measure_path
from gossamer.cluster.relay.protocol import TunnelSettings
from gossamer.cluster.relay.server import RelayService
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.core.checks import PROBED_SITES_MAX
from gossamer.errors import CommError, ConfigError, RunFailed

_NO_PARTNER = -1
WORKERS_MAX = PROBED_SITES_MAX
PATIENCE_S = 600.0  # for sites to come, and for worker 0 to be there
_TURN_S = LONGEST_S + 30.0  # for all pairs of a turn to be done, or to have failed
_DIAL_S = 5.0
_GRACE_S = 2.0
_RUN = "probe"
_FINDING: TypeAdapter[Finding | None] = TypeAdapter(Finding | None)
_WORKERS = TypeAdapter(list[int])
_FINDINGS = TypeAdapter(list[tuple[int, int, Finding]])

Notify = Callable[[str], object]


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


def star(num_workers: int) -> list[list[int]]:
    """Return turns as `turns` does, in which worker 0 meets each other one, and no others meet."""
    workers = range(num_workers)
    return [[{0: i, i: 0}.get(worker, _NO_PARTNER) for worker in workers] for i in workers[1:]]


def schedule_of(num_workers: int, relayed: Collection[frozenset[int]]) -> list[list[int]]:
    """Return turns as `turns` does, in which a relayed pair has the link of worker 0 to itself."""
    schedule = [
        [_NO_PARTNER if frozenset((i, j)) in relayed else j for i, j in enumerate(partners)]
        for partners in turns(num_workers)
    ]
    schedule = [partners for partners in schedule if set(partners) != {_NO_PARTNER}]
    for first, second in sorted(map(sorted, relayed)):
        schedule.append([_NO_PARTNER] * num_workers)
        schedule[-1][first], schedule[-1][second] = second, first
    return schedule


class Probe:
    """One site's part in measuring all links.

    Args:
        worker: this site's index; 0 listens, the others join it.
        listen: HOST:PORT.
        advertise: where the others reach this site, if that differs.
        data_port: the port for large payloads; None: a free one. That of `listen`: no second port.
        credentials: the worker's certificate; None only on this machine.
        proxy: the URL of an HTTP proxy, for what this site cannot dial itself.
        tell: called with each line of progress.
        seconds: how long the rate of a short path is measured.

    Raises `ConfigError`.
    """

    _transport: GrpcTransport

    def __init__(
        self,
        worker: int,
        *,
        listen: str,
        advertise: str | None = None,
        data_port: int | None = None,
        credentials: Credentials | None = None,
        tell: Notify = lambda line: None,
        seconds: float = 1.0,
        proxy: str | None = None,
    ) -> None:
        self.worker = worker
        self._advertise = advertise
        self._data_port = checked_data_port(data_port, listen, advertise)
        self._credentials = credentials
        self._notify = tell
        self._seconds = seconds
        self._listen = listen
        self._proxy = checked_proxy(proxy)
        protected_address(listen, credentials)
        if proxy is not None and credentials is None:
            raise ConfigError("a proxy is used only with certificates; see `gossamer certs`")
        if proxy is not None and worker == 0:
            raise ConfigError(
                "--proxy: worker 0 of a probe is the one that the others connect to; let a site "
                "that accepts connections be worker 0"
            )

    def _make_transport(self, relay: str) -> None:
        """Make the transport, with tunnels by worker 0 at `relay` if there are certificates."""
        tunnels = None
        if self._credentials is not None:
            tunnels = TunnelSettings(
                relay, self._credentials, worker_name(0), patience_s=ANSWER_S, proxy=self._proxy
            )
        self._transport = GrpcTransport(
            self.worker,
            _RUN,
            listen=self._listen,
            advertise=self._advertise,
            data_port=self._data_port,
            credentials=self._credentials,
            limits=LIMITS,
            tunnels=tunnels,
        )

    async def _start(self, relay: RelayService | None = None) -> str:
        address = await self._transport.start(relay)
        self._transport.open_tunnels()
        return self._advertise or reachable(address)

    # ------------------------------------------------------------------------------------- worker 0

    async def lead(
        self, num_workers: int, on_start: Notify = lambda address: None, *, is_star: bool = False
    ) -> MeasuredLinks:
        """Wait for the others, have all pairs measured, and return the result.

        Args:
            is_star: only the pairs with this site are measured.

        Raises `RunFailed` if a site does not join, or leaves.
        """
        if not 2 <= num_workers <= WORKERS_MAX:
            raise ConfigError(f"--workers: from 2 to {WORKERS_MAX} sites; got {num_workers}")
        self._listen = _with_port(self._listen)
        self._make_transport(reachable(self._listen))
        try:
            address = await self._start(self._relay(num_workers))
            on_start(address)
            others = range(1, num_workers)
            joined = await asyncio.gather(*(self._admit(i, address) for i in others))
            addresses = (address, *joined)
            for i in others:
                self._send(i, "roster", 0, _as_bytes(json.dumps(addresses)))
            findings: dict[tuple[int, int], Finding] = {}
            relayed = await self._relayed_pairs(num_workers)
            schedule = star(num_workers) if is_star else schedule_of(num_workers, relayed)
            for turn, partners in enumerate(schedule):
                pairs = [f"{i}-{j}" for i, j in enumerate(partners) if i < j]
                self._notify(f"turn {turn + 1} of {len(schedule)}: pairs {', '.join(pairs)}")
                findings |= await self._turn(turn, partners)
            result = _FINDINGS.dump_json([(*pair, found) for pair, found in findings.items()])
            for i in others:
                self._send(
                    i, "turn", len(schedule), torch.tensor([], dtype=torch.int64, device="cpu")
                )
                self._send(i, "result", 0, _as_bytes(result.decode()))
            await self._transport.settled()
            return MeasuredLinks.of(addresses, findings)
        finally:
            await self._transport.close(_GRACE_S)

    def _relay(self, num_workers: int) -> RelayService | None:
        """Return the relay for the probe's sites, which refuses revoked certificates."""
        if self._credentials is None:
            return None
        folder = self._credentials.folder
        editions = {} if folder is None else read_editions(folder, self._credentials.authority)
        self._transport.revoke(editions)
        names = {worker_name(worker) for worker in range(num_workers)}
        return RelayService(names.__contains__, lambda n: editions.get(n, 0), LIMITS.keepalive)

    async def _relayed_pairs(self, num_workers: int) -> set[frozenset[int]]:
        """Return the pairs of other sites between which this one has to relay."""
        await self._find_paths(num_workers)
        relayed = set()
        for i in range(1, num_workers):
            wrong = f"worker {i} sends something else than its paths"
            peers = _parsed(await self._message_of(i, Tag("paths", 0)), _WORKERS, wrong)
            relayed |= {frozenset((i, j)) for j in peers if 0 < j < num_workers and j != i}
        return relayed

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

    async def _turn(self, turn: int, partners: list[int]) -> dict[tuple[int, int], Finding]:
        """Have the pairs of a turn measured, and return those between which all got through."""
        for i in range(1, len(partners)):
            self._send(i, "turn", turn, torch.tensor(partners, dtype=torch.int64, device="cpu"))
        reports = await asyncio.gather(
            self._measure(turn, partners[0]),
            *(self._report(i, turn) for i in range(1, len(partners))),
        )
        return {
            (i, partner): found
            for i, (partner, found) in enumerate(zip(partners, reports, strict=True))
            if partner != _NO_PARTNER and found is not None
        }

    async def _report(self, worker: int, turn: int) -> Finding | None:
        report = await self._message_of(worker, Tag("report", 0, turn))
        return _parsed(report, _FINDING, f"worker {worker} sends something else than a measurement")

    async def _message_of(self, worker: int, tag: Tag) -> Tensor:
        try:
            return await self._transport.recv(worker, tag, _TURN_S)
        except CommError as error:
            raise RunFailed(f"worker {worker} is gone ({error}); start all sites again") from None

    # ----------------------------------------------------------------------------------- the others

    async def follow(self, leader: str) -> MeasuredLinks:
        """Join worker 0 at `leader`, measure as it says, and return the whole result.

        Raises `ConfigError` where the connection is refused for good, and `RunFailed`.
        """
        protected_address(leader, self._credentials)
        self._make_transport(leader)
        try:
            address = await self._start()
            if is_loopback(split_address(address)[0]) and not is_loopback(split_address(leader)[0]):
                self._notify(
                    f"other sites cannot connect to {address}, so this one opens all connections "
                    f"itself. If it is to accept some, give --listen with its own address"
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
            relayed = await self._find_paths(len(addresses))
            self._send(0, "paths", 0, _as_bytes(json.dumps(relayed)))
            await self._follow_turns(len(addresses))
            result = await self._transport.recv(0, Tag("result", 0), _TURN_S)
            wrong = f"worker 0 at {leader} sends something else than a result"
            findings = {(i, j): found for i, j, found in _parsed(result, _FINDINGS, wrong)}
            if any(not 0 <= i < len(addresses) for pair in findings for i in pair):
                raise RunFailed(wrong)
            return MeasuredLinks.of(addresses, findings)
        except CommError as error:
            raise RunFailed(f"worker 0 at {leader} is out of reach: {error}") from None
        finally:
            await self._transport.close(_GRACE_S)

    async def _wait_for_leader(self, leader: str) -> None:
        """Wait until worker 0 listens, and check that it accepts this site's certificate."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + PATIENCE_S
        notified = False
        while (answer := await self._dial(leader)) != "accepted":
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
            fault = await tls_fault(leader, self._credentials, _DIAL_S, worker_name(0), self._proxy)
            if fault is not None:
                raise fault

    async def _dial(self, leader: str) -> str:
        """Return "accepted", or why worker 0 cannot be dialled. Raises a proxy's `ConfigError`."""
        if self._proxy is None:
            return await dial(leader, _DIAL_S)
        try:
            (await asyncio.to_thread(connect_by_proxy, self._proxy, leader, _DIAL_S)).close()
        except OSError as error:
            return f"through the proxy: {error.strerror or error}"
        return "accepted"

    async def _follow_turns(self, num_workers: int) -> None:
        for turn in range(num_workers**2):
            partners = (await self._transport.recv(0, Tag("turn", 0, turn), PATIENCE_S)).tolist()
            if not partners:
                return
            partner = partners[self.worker] if len(partners) == num_workers else self.worker
            if partner == self.worker or not _NO_PARTNER <= partner < num_workers:
                raise RunFailed(f"worker 0 names {partners} as partners, which makes no sense")
            if partner != _NO_PARTNER:
                self._notify(f"measuring the path to worker {partner}")
            found = await self._measure(turn, partner)
            self._send(0, "report", turn, _as_bytes(_FINDING.dump_json(found).decode()))

    # ----------------------------------------------------------------------------------------- both

    async def _find_paths(self, num_workers: int) -> list[int]:
        """Send a message to each site, and return those that it reached through the relay."""
        nothing = _as_bytes("")
        knocks = [
            self._transport.send(worker, Tag("knock", 0), nothing, traffic=CONTROL).delivered()
            for worker in range(num_workers)
            if worker != self.worker
        ]
        with contextlib.suppress(TimeoutError):  # what fails here fails in its turn too
            async with asyncio.timeout(2 * ANSWER_S):
                await asyncio.gather(*knocks, return_exceptions=True)
        return [route.worker for route in self._transport.routes if route.path == "relayed"]

    async def _measure(self, turn: int, partner: int) -> Finding | None:
        """Return the path to the partner; None where nothing, or not all, gets through."""
        if partner != _NO_PARTNER:
            with contextlib.suppress(CommError, TimeoutError):
                async with asyncio.timeout(LONGEST_S):
                    return await measure_path(
                        self._transport, partner, turn=turn, seconds=self._seconds
                    )
        return None

    def _send(self, worker: int, kind: str, step: int, payload: Any) -> None:
        self._transport.send(worker, Tag(kind, 0, step), payload, traffic=CONTROL)


def _with_port(listen: str) -> str:
    """Return an address to listen at, with a free port for 0: a relay must know its own."""
    host, port = split_address(listen)
    if port == 0:
        with contextlib.suppress(OSError), listen_at(host) as free:  # else `start` says why
            return join_address(host, free.getsockname()[1])
    return listen


def _as_bytes(text: str) -> Tensor:
    return torch.tensor(list(text.encode()), dtype=torch.uint8, device="cpu")


def _as_text(payload: Tensor) -> str:
    """Return the text of a message. Raises `RunFailed` if it is not ASCII text."""
    try:
        return bytes(payload.tolist()).decode("ascii")
    except ValueError, TypeError:
        raise RunFailed("a site sends something else than text; is it of this version?") from None


def _parsed[T](payload: Tensor, kind: TypeAdapter[T], wrong: str) -> T:
    """Return the JSON in a message. Raises `RunFailed` with the text `wrong`."""
    try:
        return kind.validate_json(_as_text(payload))
    except ValidationError:
        raise RunFailed(f"{wrong}; is it of this version?") from None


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
