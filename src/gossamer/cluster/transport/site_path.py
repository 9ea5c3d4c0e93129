"""The data path of a site: large payloads go from its ranks to the ranks of its peers.

Rank 0 keeps the streams of the messages. It has the ranks lend and fetch (`ranks`), and
polls them for their progress. Its calls wait for other work of the ranks, so a thread makes them.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any, TypeVar

from torch import Tensor

from gossamer import sharding
from gossamer.cluster.net.addresses import network_id, split_address
from gossamer.cluster.relay.tunnels import worst_path
from gossamer.cluster.transport import ranks
from gossamer.cluster.transport.data_path import Arrival, DataPath, Loan, Waiting
from gossamer.cluster.transport.ends import DataEnds
from gossamer.cluster.transport.pieces import DataPort, Manifest, pack_manifest
from gossamer.cluster.transport.route import FRAME_BYTES_MAX, Route
from gossamer.cluster.transport.wire import ID_BYTES, Advice, Header, Reason, Refused
from gossamer.errors import ConfigError, RunFailed
from gossamer.sharding import ShardedTensor, ShardGroup

R = TypeVar("R")

_POLL_S, _POLL_MAX_S = 0.002, 0.05  # the pauses grow while no transfer begins or ends
_CLOSE_S = 5.0
_ADVICE = (
    "Large payloads go through this site's rank 0 instead, which is slower and needs memory "
    "for them. For each rank to exchange its own part, let the machines of all sites connect to "
    "any port of each other, and put a site's certificate at the same path on each of its machines"
)


@dataclass(eq=False)
class _SiteFetch:
    """The fetches of all ranks for one payload; implements `Fetching`."""

    cancel: Callable[[], None]
    route: Route
    moved_bytes: int = 0
    lasted_s: float = 0.0
    error: Refused | None = None
    is_over: asyncio.Event = field(default_factory=asyncio.Event)


class SitePath(DataPath):
    """The data path of a site's rank 0; see `DataPath`.

    Args:
        group: its end of the site's calls.
        fail: ends the worker with an error of its own ranks, which is no fault of a link.
    """

    def __init__(
        self,
        worker: int,
        ends: DataEnds,
        advertise: str | None,
        warn: Callable[[str], object],
        *,
        group: ShardGroup,
        fail: Callable[[BaseException], None],
    ) -> None:
        super().__init__(worker, ends, advertise, warn)
        self._group = group
        self._fail = fail
        self._rate = ends.up.rate
        self._name = f"data path {os.urandom(ID_BYTES).hex()}"
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="site-path")
        self._is_set_up = False
        self._numbers = itertools.count()
        self._loans: set[str] = set()  # their tokens; membership tests only
        self._fetches: dict[int, _SiteFetch] = {}  # by number
        self._ended_loans: list[str] = []  # of which the ranks are yet to learn
        self._ended_fetches: list[int] = []
        self._poller: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._polled_at: float | None = None  # while a poll is under way
        self._why_chunks = "it does not offer a data port"
        self._is_closed = False

    # -------------------------------------------------------------------------------------- sending

    def _is_large(self, header: Header, factor: float = 1) -> bool:
        return super()._is_large(header, min(factor, 1))  # chunks would pass through this process

    async def lend(self, payload: Tensor, route: Route, waiting: Waiting) -> Loan:
        if not isinstance(payload, ShardedTensor):
            return await super().lend(payload, route, waiting)
        token = os.urandom(ID_BYTES)
        loan = {
            "token": token.hex(),
            "borrower": route.name,
            "edition": route.edition,
            "peer_host": split_address(route.address or self.address)[0],
        }
        end = partial(self._end_loan, token.hex())
        try:
            work = partial(self._group.call, ranks.lend, self._name, payload, loan)
            answers = await self._on_ranks(work, waiting)
            ports = tuple(DataPort(address, bytes.fromhex(id_)) for address, id_ in answers)
            if self.ends.tunnels is not None:
                for port in ports:
                    self.ends.tunnels.forward(port.address, port.port_id)
            lengths, owners = payload.placement.lengths.tolist(), payload.placement.ranks.tolist()
            manifest = Manifest(token, ports, tuple(lengths), tuple(owners), is_confirmed=True)
            if len(pack_manifest(manifest)) > FRAME_BYTES_MAX:
                raise Refused(Reason.UNREACHABLE, f"{len(lengths)} ranges are too many to list")
        except BaseException:  # mostly a cancellation; some ranks may have lent it
            end()
            raise
        self._loans.add(token.hex())
        self._poll_soon()
        return Loan(manifest, end)

    def _end_loan(self, token: str) -> None:
        self._loans.discard(token)
        self._ended_loans.append(token)
        self._poll_soon()

    def _fallback_warning(self, route: Route, why: str) -> str:
        return f"worker {route.worker} cannot fetch from the ranks of this site ({why}). {_ADVICE}"

    # ------------------------------------------------------------------------------------ receiving

    def advice(self, header: Header, route: Route) -> Advice:
        advice = super().advice(header, route)
        return Advice.AS_USUAL if advice is Advice.LEND_LESS else advice

    def bytes_under_way(self, route: Route) -> int:
        return self._group.size * super().bytes_under_way(route)  # each rank has a path like ours

    def note_chunks(self, header: Header) -> None:
        if self._is_large(header):
            self._warn_once(
                f"the ranks of this site cannot fetch from worker {header.sender} "
                f"({self._why_chunks}). {_ADVICE}"
            )

    async def fetch(
        self, header: Header, manifest: Manifest, route: Route, waiting: Waiting
    ) -> Arrival:
        self._check_addresses(manifest)
        number = next(self._numbers)
        message = {
            "manifest": pack_manifest(manifest).hex(),
            "dtype": header.dtype,
            "is_checked": header.traffic.is_checked,
            "peer": route.server.model_dump(),
        }

        def begin() -> Tensor:
            flat = sharding.call(self._group, ranks.fetch, self._name, number, message)
            return flat.view(header.shape)

        fetch = _SiteFetch(partial(self._end_fetch, number), route)
        try:
            payload = await self._on_ranks(begin, waiting)
        except BaseException:  # mostly a cancellation; some ranks may have begun
            self._ended_fetches.append(number)
            self._poll_soon()
            raise
        self._fetches[number] = fetch
        self._poll_soon()
        return Arrival(
            manifest, payload, fetch, fetch.is_over, self._is_outdated, lambda: fetch.lasted_s
        )

    def _end_fetch(self, number: int) -> None:
        if self._fetches.pop(number, None) is not None:
            self._ended_fetches.append(number)
            self._poll_soon()

    def _is_outdated(self) -> bool:
        now = asyncio.get_running_loop().time()
        return self._polled_at is not None and now - self._polled_at > _POLL_MAX_S

    # ------------------------------------------------------------------------------ calls and polls

    async def _on_ranks(self, work: Callable[[], R], waiting: Waiting) -> R:
        """Return the result of a call, which sets the ranks up first. Raises `Refused`."""
        if self._is_closed:
            raise Refused(Reason.CLOSING, f"worker {self._worker} is shutting down")
        period_s, meanwhile = waiting
        done = asyncio.wrap_future(self._thread.submit(self._set_up_and, work))
        try:
            while not (await asyncio.wait([done], timeout=period_s))[0]:
                await meanwhile()
            return done.result()
        except (ConfigError, OSError) as error:
            self._why_chunks = str(error)
            raise Refused(Reason.UNREACHABLE, str(error)) from None
        except MemoryError as error:
            raise Refused(Reason.SIZE, f"no memory for the payload: {error}") from None
        except RunFailed as error:
            self._fail(error)
            raise Refused(Reason.CLOSING, str(error)) from None
        finally:
            done.cancel()

    def _set_up_and(self, work: Callable[[], R]) -> R:
        if not self._is_set_up:
            credentials = self.ends.credentials
            if credentials is not None and credentials.folder is None:
                raise ConfigError("the certificate is not in a folder that the ranks could read")
            host, public_host = self._hosts()
            self._group.kept[self._name] = ranks.Rank(
                self.ends, host, public_host, is_beside_first=True, rate=self._rate
            )
            first = {
                "host": host,
                "public_host": public_host,
                "network": network_id(),
                "certificate": None if credentials is None else credentials.name,
                "folder": None if credentials is None else str(credentials.folder),
                "rate": self._rate,
                "limits": asdict(self.ends.limits),
                "tunnels": None if self.ends.tunnels is None else self.ends.tunnels.settings.dump(),
            }
            self._group.call(ranks.set_up, self._name, first)
            self._is_set_up = True
        return work()

    def _poll_soon(self) -> None:
        self._changed.set()
        if not self._is_closed and (self._poller is None or self._poller.done()):
            self._poller = asyncio.get_running_loop().create_task(self._poll())

    async def _poll(self) -> None:
        """Poll the ranks for as long as they fetch, share a rate, or have something to learn."""
        sharers = [0, 0]
        pause_s = _POLL_S
        while self._ended_loans or self._ended_fetches or self._needs_polls():
            pause_s = _POLL_S if self._changed.is_set() else min(1.5 * pause_s, _POLL_MAX_S)
            self._changed.clear()
            try:
                states = await self._poll_once(sharers if self._needs_polls() else [0, 0])
            except RunFailed as error:
                self._fail(error)
                for fetch in self._fetches.values():
                    fetch.error = Refused(Reason.CLOSING, str(error))
                    fetch.is_over.set()
                return
            sharers = [sum(state["is_busy"][way] for state in states) for way in range(2)]
            for number in list(self._fetches):
                self._update(number, [state["fetches"].get(str(number)) for state in states])
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._changed.wait()
        self.ends.up.rate = self.ends.down.rate = self._rate  # for chunks

    def _needs_polls(self) -> bool:
        return bool(self._fetches) or (self._rate is not None and bool(self._loans))

    async def _poll_once(self, sharers: list[int]) -> list[dict[str, Any]]:
        ended = self._ended_loans, self._ended_fetches
        self._ended_loans, self._ended_fetches = [], []
        self._polled_at = asyncio.get_running_loop().time()
        states: Future[list[dict[str, Any]]] = self._thread.submit(
            self._group.call, ranks.poll, self._name, *ended, sharers
        )
        try:
            return await asyncio.wrap_future(states)
        finally:
            self._polled_at = None

    def _update(self, number: int, parts: list[dict[str, Any]]) -> None:
        """Combine the ranks' states of a fetch, unless it has begun after the poll."""
        if not all(parts):
            return
        fetch = self._fetches[number]
        fetch.moved_bytes = sum(part["moved_bytes"] for part in parts)
        fetch.lasted_s = max(part["lasted_s"] for part in parts)
        fetch.route.ranks_path = worst_path(part["path"] for part in parts)
        errors = [part["error"] for part in parts if part["error"] is not None]
        if errors:
            reason, text = errors[0]
            fetch.error = Refused(Reason(reason), text)
            if fetch.error.reason is Reason.UNREACHABLE:
                self._why_chunks = text
        if errors or all(part["is_over"] for part in parts):
            fetch.is_over.set()
            self._end_fetch(number)

    async def close(self) -> None:
        self._is_closed = True
        if self._poller is not None:
            self._poller.cancel()
            await asyncio.wait([self._poller])
            with contextlib.suppress(RunFailed, TimeoutError):  # they close with their group then
                async with asyncio.timeout(_CLOSE_S):
                    closed = self._thread.submit(self._group.call, ranks.close, self._name)
                    await asyncio.wrap_future(closed)
        self._thread.shutdown(wait=False, cancel_futures=True)
        await super().close()
