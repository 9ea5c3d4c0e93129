"""The data path of a site: large payloads go from its ranks to the ranks of its peers.

Rank 0 keeps the streams of the messages. One call has the `ranks` push or expect a payload, and
their notices tell it the outcome. Calls wait for other work of the ranks, so a thread makes them.
"""

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any

from torch import Tensor

from gossamer.cluster.net.addresses import network_id, split_address
from gossamer.cluster.relay.tunnels import PathKind, worst_path
from gossamer.cluster.transport import ranks
from gossamer.cluster.transport.arrivals import Progress
from gossamer.cluster.transport.blocks import DataPort, Manifest, pack_grant
from gossamer.cluster.transport.data_path import Arrival, DataPath, Departure, call_in
from gossamer.cluster.transport.ends import DataEnds
from gossamer.cluster.transport.growth import SHORT_S
from gossamer.cluster.transport.pool import OnPushed
from gossamer.cluster.transport.route import Route
from gossamer.cluster.transport.stream import Waiting
from gossamer.cluster.transport.wire import DAMAGES, ID_BYTES, Header, Reason, Refused
from gossamer.errors import ConfigError, RunFailed
from gossamer.training import sharding
from gossamer.training.sharding import Placement, ShardedTensor, ShardGroup

_CLOSE_S = 5.0
_ADVICE = (
    "Large payloads go through this site's rank 0 instead, which is slower and needs memory "
    "for them. For each rank to exchange its own part, let the machines of all sites connect to "
    "each other's data ports (--data-port, or data_port of gm.join), and put a site's certificate "
    "at the same path on each of its machines"
)


@dataclass(eq=False)
class _Notices:
    """The notices of one payload that the event loop has not been woken for."""

    num_due: int  # ranks whose last notice has not come
    held: list[tuple[int, Any, float]] = field(default_factory=list)  # rank, notice and time


@dataclass(eq=False)
class _SitePush:
    """The pushes of all ranks for one payload."""

    route: Route
    report: OnPushed
    busy: set[int]  # the ranks whose bytes have not all left
    notices: _Notices
    is_held: bool
    call: Future[Any] = field(init=False)  # the newest
    paths: list[PathKind] = field(default_factory=list)


@dataclass(eq=False)
class _SiteArrival:
    """The arrivals of all ranks for one payload."""

    arrival: Arrival
    busy: set[int]  # the ranks that await blocks
    notices: _Notices
    parts: dict[int, Progress] = field(default_factory=dict)


class SitePath(DataPath):
    """The data path of a site's rank 0; see `DataPath`.

    Args:
        group: its end of the site's calls.
        fail: ends the worker with an error of its own ranks, which is no fault of a link.
    """

    def __init__(
        self,
        label: str,
        ends: DataEnds,
        advertise: str | None,
        *,
        group: ShardGroup,
        fail: Callable[[BaseException], None],
    ) -> None:
        super().__init__(label, ends, advertise)
        self._group = group
        self._fail = fail
        self._rate = ends.up.rate
        self._sharers = [0, 0]  # the ranks that send, and that receive
        self._name = f"data path {os.urandom(ID_BYTES).hex()}"
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="site-path")
        self._machines: list[str] = []  # of the ranks, once they are set up
        self._ports: tuple[DataPort, ...] = ()
        self._pushes: dict[str, _SitePush] = {}  # by token
        self._arrivals: dict[str, _SiteArrival] = {}
        self._ended: dict[str, bool] = {}  # pushes, of which the ranks learn with the next one
        self._why_chunks = "its own warning has the cause"
        self._hearing = threading.Lock()
        self._is_used = False
        self._is_closed = False

    async def start(self, address: str, data_port: int | None) -> None:
        self._loop = asyncio.get_running_loop()
        await super().start(address, data_port)
        if self._number is not None:
            try:
                await asyncio.wrap_future(self._submit(partial(self._reserve_ports, self._number)))
            except OSError as error:
                raise ConfigError(f"the ranks cannot open their data ports: {error}") from None

    def _reserve_ports(self, first: int) -> None:
        machines = self._machines
        numbers = [first + machines[:rank].count(machines[rank]) for rank in range(len(machines))]
        self._group.call(ranks.reserve_port, self._name, numbers)

    async def close(self) -> None:
        if self._is_used and not self._is_closed:
            self._is_closed = True
            with contextlib.suppress(RunFailed, TimeoutError):  # they close with their group then
                async with asyncio.timeout(_CLOSE_S):
                    closed = self._thread.submit(self._group.call, ranks.close, self._name)
                    await asyncio.wrap_future(closed)
        self._is_closed = True
        self._thread.shutdown(wait=False, cancel_futures=True)
        await super().close()

    # -------------------------------------------------------------------------------------- sending

    def _is_large(self, header: Header, factor: float = 1) -> bool:
        return super()._is_large(header, min(factor, 1))  # chunks would pass through this process

    def manifest(self, header: Header, payload: Tensor, route: Route) -> Manifest:
        manifest = super().manifest(header, payload, route)
        if not isinstance(payload, ShardedTensor):
            return manifest
        lengths = payload.placement.lengths.tolist()
        owners = payload.placement.ranks.tolist()
        size = self._group.size
        return replace(manifest, num_ranks=size, lengths=tuple(lengths), ranks=tuple(owners))

    def bytes_under_way(self, route: Route) -> int:
        return self._group.size * super().bytes_under_way(route)  # each rank has a path like ours

    def bytes_before_go(self, route: Route) -> int:
        path = self.ends.path(route.name)
        if path is not None and path.round_trip_s < SHORT_S:
            return 0  # the round trip costs less than a second call
        return super().bytes_before_go(route)

    def push(
        self, token: bytes, payload: Tensor, route: Route, share: float, report: OnPushed
    ) -> Departure:
        if not isinstance(payload, ShardedTensor):
            return super().push(token, payload, route, share, report)
        assert route.grant is not None
        order = {
            "token": token.hex(),
            "server": route.server.model_dump(),
            "grant": pack_grant(route.grant).hex(),
            "share": share,
            "ended": self._ended,
        }
        self._ended = {}
        busy = set(payload.placement.ranks.tolist())
        push = _SitePush(route, report, busy, _Notices(len(busy)), is_held=share < 1)
        self._pushes[token.hex()] = push
        self._share_rate()
        push.call = self._order(ranks.push, payload, order, on_error=report)
        return Departure(
            partial(self._release, token.hex()),
            partial(self._end, token.hex()),
            lambda: not push.call.done(),
        )

    def _release(self, token: str) -> None:
        push = self._pushes[token]
        if push.is_held:
            push.is_held = False
            push.call = self._order(ranks.release, token, on_error=push.report)

    def _end(self, token: str, had_go: bool) -> None:
        if self._pushes.pop(token).busy or not had_go:
            self._order(ranks.end, {token: had_go})
        else:
            self._ended[token] = True
        self._share_rate()

    def _note_pushed(self, push: _SitePush, rank: int, trouble: str | None, path: PathKind) -> None:
        if trouble is not None:
            push.report(Refused(Reason.UNREACHABLE, trouble))
            return
        push.busy.remove(rank)
        push.paths.append(path)
        if not push.busy:
            push.route.ranks_path = worst_path(push.paths)
            push.report(None)

    def _fallback_warning(self, route: Route, why: str) -> str:
        return f"the ranks of this site cannot send directly to {route.label} ({why}). {_ADVICE}"

    # ------------------------------------------------------------------------------------ receiving

    def note_chunks(self, header: Header, sender: str) -> None:
        if self._is_large(header) and self._behind is None:
            self._warn_once(
                f"{sender} cannot send directly to the ranks of this site ({self._why_chunks}). "
                f"{_ADVICE}"
            )

    async def _open_ports(self, route: Route, waiting: Waiting) -> tuple[DataPort, ...]:
        if not self._ports:
            peer_host = split_address(route.address or self.address)[0]
            work = partial(self._group.call, ranks.open_port, self._name, peer_host, self._behind)
            answers = await self._result(work, waiting)
            ports = {DataPort(public, bytes.fromhex(id_)): local for public, id_, local in answers}
            if self.ends.tunnels is not None:
                for port, local in ports.items():
                    self.ends.tunnels.forward(port.address, local, port.port_id)
            self._ports = tuple(ports)
        return self._ports

    async def expect(
        self, header: Header, manifest: Manifest, route: Route, waiting: Waiting
    ) -> tuple[Tensor, Arrival]:
        """Have the ranks allocate a payload; see `DataPath.expect`.

        It lies as it did at its sender, or in proportion, so that each rank's part usually meets
        its part of the vectors that the payload is combined with.
        """
        source = Placement.of(manifest.lengths, manifest.ranks)
        placement = source.for_ranks(manifest.num_ranks, self._group.size)
        token = manifest.token.hex()
        sender, edition = self._certificate_of(route)
        order = {
            "token": token,
            "sender": sender,
            "edition": edition,
            "dtype": header.dtype,
            "is_checked": header.traffic.is_checked,
        }

        def begin() -> Tensor:
            flat = sharding.call(self._group, ranks.expect, self._name, placement, order)
            return flat if len(header.shape) == 1 else flat.view(header.shape)

        if token in self._arrivals:
            raise Refused(Reason.INTERRUPTED, "another stream has its blocks")
        arrival = Arrival(manifest.token, partial(self._cancel, sender, token))
        busy = set(placement.ranks.tolist())
        self._arrivals[token] = _SiteArrival(arrival, busy, _Notices(len(busy)))
        self._share_rate()
        try:
            return await self._result(begin, waiting), arrival
        except BaseException:  # mostly a cancellation; some ranks may have begun
            arrival.cancel()
            raise

    def _cancel(self, sender: str | None, token: str) -> None:
        if self._arrivals.pop(token, None) is not None:
            self._order(ranks.cancel, sender, token)
            self._share_rate()

    def _note_taken(self, site: _SiteArrival, rank: int, part: Progress, at: float) -> None:
        site.parts[rank] = part
        if part.is_over:
            site.busy.discard(rank)
        parts = site.parts.values()
        errors = [each.error for each in parts if each.error is not None]
        is_stuck = any(error.reason not in DAMAGES for error in errors)
        if not site.busy:
            del self._arrivals[site.arrival.token.hex()]
        elif is_stuck:
            site.arrival.cancel()
        whole = Progress(
            sum(each.moved_bytes for each in parts),
            max(each.seconds for each in parts),
            not site.busy or is_stuck,
            next(iter(errors), None),
        )
        site.arrival.report(whole, at)

    # ---------------------------------------------------------------------------- calls and notices

    def _hear(self, rank: int, notice: Any) -> None:
        """See `OnNotice`. A success waits for the other ranks', unless they share a rate."""
        heard = [(rank, notice, time.monotonic())]
        about: _SitePush | _SiteArrival | None = None
        is_last = True
        error = None
        match notice:
            case [ranks.PUSHED, token, error, _]:
                about = self._pushes.get(token)
            case [ranks.TAKEN, token, numbers, error]:
                about = self._arrivals.get(token)
                is_last = Progress(*numbers).is_over
        with self._hearing:
            if about is not None and self._rate is None:
                notices = about.notices
                notices.held += heard
                if is_last:
                    notices.num_due -= 1
                is_success = is_last and error is None
                if is_success and notices.num_due > 0:
                    return
                heard, notices.held = notices.held, []
            call_in(self._loop, self._note_all, heard)

    def _note_all(self, heard: list[tuple[int, Any, float]]) -> None:
        for each in heard:
            self._note(*each)

    def _note(self, rank: int, notice: Any, at: float) -> None:
        match notice:
            case None if self._pushes or self._arrivals:
                self._order(ranks.end, {})  # any call fails now, with the cause
            case [ranks.PUSHED, token, trouble, path] if token in self._pushes:
                self._note_pushed(self._pushes[token], rank, trouble, path)
            case [ranks.TAKEN, token, numbers, error] if token in self._arrivals:
                refused = None if error is None else Refused(Reason(error[0]), error[1])
                part = Progress(*numbers)._replace(error=refused)
                self._note_taken(self._arrivals[token], rank, part, at)
        self._share_rate()

    def limit_rate(self, rate: float) -> None:
        if rate != self._rate:
            self._rate = rate
            super().limit_rate(rate)
            self._sharers = [0, 0]  # so that ranks with work get their new parts
            self._share_rate()

    def _share_rate(self) -> None:
        """Divide a limited rate among the ranks that have work; with none, chunks get it all."""
        if self._rate is not None:
            ways = self._pushes.values(), self._arrivals.values()
            sharers = [len({rank for each in way for rank in each.busy}) for way in ways]
            if sharers != self._sharers:
                self._sharers = sharers
                self._order(ranks.limit_rates, *(self._rate / (count or 1) for count in sharers))

    def _order(
        self, function: Callable[..., None], *args: Any, on_error: OnPushed = lambda _: None
    ) -> Future[Any]:
        """Call the ranks, without waiting here."""

        def note(error: BaseException) -> None:
            on_error(self._refusal_of(error))

        def check(call: Future[Any]) -> None:
            error = None if call.cancelled() else call.exception()
            if error is not None:
                call_in(self._loop, note, error)

        call = self._submit(partial(self._group.call, function, self._name, *args))
        call.add_done_callback(check)
        return call

    async def _result[R](self, work: Callable[[], R], waiting: Waiting) -> R:
        """Return the result of a call. Raises `Refused`."""
        period_s, meanwhile = waiting
        done = asyncio.wrap_future(self._submit(work))
        try:
            while not (await asyncio.wait([done], timeout=period_s))[0]:
                await meanwhile()
            error = done.exception()
            if error is not None:
                raise self._refusal_of(error)
            return done.result()
        finally:
            done.cancel()

    def _refusal_of(self, error: BaseException) -> Refused:
        """Return what a call's error means for its message. An unforeseen one ends the worker."""
        if isinstance(error, Refused):
            return error
        if isinstance(error, ConfigError | OSError):
            self._why_chunks = str(error)
            return Refused(Reason.UNREACHABLE, str(error))
        if isinstance(error, MemoryError):
            return Refused(Reason.SIZE, f"no memory for the payload: {error}")
        self._fail(error)
        return Refused(Reason.CLOSING, str(error))

    def _submit[R](self, work: Callable[[], R]) -> Future[R]:
        """Have the thread do `work`, after it has set the ranks up."""
        if self._is_closed:
            refused = Future[R]()
            refused.set_exception(Refused(Reason.CLOSING, f"{self._label} is shutting down"))
            return refused
        self._is_used = True
        return self._thread.submit(self._set_up_and, work)

    def _set_up_and[R](self, work: Callable[[], R]) -> R:
        if not self._machines:
            credentials = self.ends.credentials
            if credentials is not None and credentials.folder is None:
                raise ConfigError("the certificate is not in a folder that the ranks could read")
            host, public_host = self._hosts()
            own = ranks.Rank(self.ends, host, public_host, on_notice=self._hear)
            self._group.kept[self._name] = own
            tunnels = self.ends.tunnels
            first = {
                "host": host,
                "public_host": public_host,
                "network": network_id(),
                "certificate": None if credentials is None else credentials.name,
                "folder": None if credentials is None else str(credentials.folder),
                "rate": self._rate,
                "limits": asdict(self.ends.limits),
                "tunnels": None if tunnels is None else tunnels.settings.dump(),
            }
            machines = self._group.call(ranks.set_up, self._name, first)
            self._group.call(ranks.connect, self._name)
            self._machines = machines
        return work()
