"""One site's part in measuring the paths between all sites.

Worker 0 listens, and the others join it. It names the pairs that measure at the same time, so that
no two of them share a site's link, and collects what they found. Everything is sent by the
transport of a run, with the same ports and certificates.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable
from typing import Any, TypeVar

import torch
from pydantic import TypeAdapter, ValidationError
from torch import Tensor

from gossamer.cluster.net.addresses import dial, is_loopback, reachable, split_address
from gossamer.cluster.net.certs import Credentials, worker_name
from gossamer.cluster.net.tls_diagnosis import tls_fault
from gossamer.cluster.probe.findings import Finding, MeasuredLinks
from gossamer.cluster.probe.schedule import NO_PARTNER, turns
from gossamer.cluster.probe.transfers import LIMITS, LONGEST_S, measure_path
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.comm.tags import Tag
from gossamer.comm.traffic import CONTROL
from gossamer.errors import CommError, ConfigError, RunFailed

T = TypeVar("T")

WORKERS_MAX = 64
PATIENCE_S = 600.0  # for sites to come, and for worker 0 to be there
_TURN_S = LONGEST_S + 30.0  # for all pairs of a turn to be done, or to have failed
_DIAL_S = 5.0
_GRACE_S = 2.0
_RUN = "probe"
_FINDING: TypeAdapter[Finding | None] = TypeAdapter(Finding | None)
_FINDINGS = TypeAdapter(list[tuple[int, int, Finding]])

Notify = Callable[[str], object]


class Probe:
    """One site's part in measuring all links.

    Args:
        worker: this site's index; 0 listens, the others join it.
        listen: HOST:PORT.
        advertise: where the others reach this site, if that differs.
        credentials: the worker's certificate; None only on this machine.
        tell: called with each line of progress.
        seconds: for which the rate of a short path is timed.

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
            worker,
            _RUN,
            listen=listen,
            advertise=advertise,
            credentials=credentials,
            limits=LIMITS,
            warn=tell,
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
            findings: dict[tuple[int, int], Finding] = {}
            schedule = turns(num_workers)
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
            if partner != NO_PARTNER and found is not None
        }

    async def _report(self, worker: int, turn: int) -> Finding | None:
        try:
            report = await self._transport.recv(worker, Tag("report", 0, turn), _TURN_S)
        except CommError as error:
            raise RunFailed(f"worker {worker} is gone ({error}); start all sites again") from None
        return _parsed(report, _FINDING, f"worker {worker} sends something else than a measurement")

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
            if partner == self.worker or not NO_PARTNER <= partner < num_workers:
                raise RunFailed(f"worker 0 names {partners} as partners, which makes no sense")
            if partner != NO_PARTNER:
                self._notify(f"measuring the path to worker {partner}")
            found = await self._measure(turn, partner)
            self._send(0, "report", turn, _as_bytes(_FINDING.dump_json(found).decode()))

    # ----------------------------------------------------------------------------------------- both

    async def _measure(self, turn: int, partner: int) -> Finding | None:
        """Return the path to the partner; None where nothing, or not all, gets through."""
        if partner != NO_PARTNER:
            with contextlib.suppress(CommError, TimeoutError):
                async with asyncio.timeout(LONGEST_S):
                    return await measure_path(
                        self._transport, partner, turn=turn, seconds=self._seconds
                    )
        return None

    def _send(self, worker: int, kind: str, step: int, payload: Any) -> None:
        self._transport.send(worker, Tag(kind, 0, step), payload, traffic=CONTROL)


def _as_bytes(text: str) -> Tensor:
    return torch.tensor(list(text.encode()), dtype=torch.uint8, device="cpu")


def _as_text(payload: Tensor) -> str:
    """Return the text of a message. Raises `RunFailed` if it is not ASCII text."""
    try:
        return bytes(payload.tolist()).decode("ascii")
    except (ValueError, TypeError):
        raise RunFailed("a site sends something else than text; is it of this version?") from None


def _parsed(payload: Tensor, kind: TypeAdapter[T], wrong: str) -> T:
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
