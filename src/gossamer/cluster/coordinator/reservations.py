"""Reserves worker indices for programs that need theirs before they join."""

import asyncio
import errno
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.net.addresses import (
    advertised,
    dial,
    join_address,
    split_address,
    with_port_of,
)
from gossamer.cluster.net.sockets import listen_at
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import Reserved, ReserveRequest
from gossamer.runtime.membership.records import MemberRecord, free_peer_id
from gossamer.runtime.membership.spec import EventRefused, RunSpec

RESERVED_S = 3600.0  # long enough to prepare data
PORT_PATIENCE_S = 15.0  # data loaders end, and leave the port, 5 s after their process was killed


class Reservation(NamedTuple):
    """A worker index that is reserved for the process that listens at `address`."""

    address: str
    until_s: float


class Reservations:
    """The reserved worker indices; the run does not wait for their processes.

    A reservation holds while something listens at the address that the process gave, and for
    `RESERVED_S` at most. This is checked when another process needs the index.

    Args:
        records: returns the current records of the run's processes.
        now: returns the time in seconds.
    """

    def __init__(
        self, plan: RunSpec, records: Callable[[], Sequence[MemberRecord]], now: Callable[[], float]
    ) -> None:
        self._plan = plan
        self._records = records
        self._now = now
        self._held: dict[int, Reservation] = {}

    async def reserve(self, request: ReserveRequest) -> Reserved:
        """Reserve a worker index for a process, and return it.

        Asking again from the same address gives the same index. Raises `EventRefused` if all are
        taken or reserved.
        """
        worker = self._free(request)
        if worker is None:
            await self._drop_stale()
            worker = self._free(request)
        if worker is None:
            raise EventRefused("reserved", self._why_none(request.worker), permanent=False)
        self._held[worker] = Reservation(request.address, self._now() + RESERVED_S)
        plan = self._plan
        return Reserved(worker=worker, num_workers=plan.num_workers, num_rounds=plan.num_rounds)

    def end(self, worker: int) -> None:
        """Remove the reservation of a worker index."""
        self._held.pop(worker, None)

    def _free(self, request: ReserveRequest) -> int | None:
        held = {worker for worker, kept in self._held.items() if kept.address != request.address}
        if request.worker is not None:  # whether it is taken is checked when the process joins
            return None if request.worker in held else request.worker
        own = [worker for worker in self._held if worker not in held]
        return own[0] if own else free_peer_id(self._records(), "worker", self._plan, held=held)

    async def _drop_stale(self) -> None:
        held = dict(self._held)
        timeout_s = self._plan.keepalive_s
        answers = await asyncio.gather(*(dial(kept.address, timeout_s) for kept in held.values()))
        for (worker, kept), answer in zip(held.items(), answers, strict=True):
            is_over = answer == "refused" or self._now() >= kept.until_s
            if is_over and self._held.get(worker) == kept:
                self.end(worker)

    def _why_none(self, wanted: int | None) -> str:
        taken = [] if wanted is not None else [f"all {self._plan.num_workers} indices are taken"]
        kept = [
            f"worker {worker} is kept for the process at {held.address}, which has asked for its "
            f"index (`run.worker`) and not entered its `with` yet, for up to "
            f"{max(0.0, held.until_s - self._now()):.0f} s more"
            for worker, held in sorted(self._held.items())
            if wanted in (None, worker)
        ]
        return "; ".join([*taken, *kept])


async def reserve_index(
    client: Client, *, listen: str, advertise: str | None = None, worker: int | None = None
) -> tuple[Reserved, socket.socket]:
    """Reserve an index for this process; the reservation holds while the returned socket listens.

    Args:
        listen: HOST:PORT of this machine; port 0 takes a free one.
        advertise: the address that others reach it at, if that differs.
        worker: the index wanted; None: a free one.

    Raises `ConfigError` where nothing can listen there, and as `Client.reserve` does.
    """
    holder = await _listening(listen)
    bound = join_address(split_address(listen)[0], holder.getsockname()[1])
    address = with_port_of(bound, advertised(listen, advertise, client.address)) or bound
    try:
        return await client.reserve(address=address, worker=worker), holder
    except BaseException:
        holder.close()
        raise


async def _listening(listen: str) -> socket.socket:
    """Return a socket that listens at `listen`; wait a while for the port of a killed process."""
    host, port = split_address(listen)
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    has_warned = False
    while True:
        try:
            return listen_at(host, port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or loop.time() >= began_s + PORT_PATIENCE_S:
                raise ConfigError(f"cannot listen at {listen}: {error}") from None
        if not has_warned:
            has_warned = True
            notify(
                "port_in_use",
                f"{listen} is in use; waiting for it, up to {PORT_PATIENCE_S:g} s",
                severity="info",
            )
        await asyncio.sleep(0.2)


def free_port(holder: socket.socket, listen: str) -> None:
    """Close the socket of a reservation if its process is to listen at the same port now."""
    if split_address(listen)[1]:
        with suppress(OSError):  # some systems shut down connections only
            holder.shutdown(socket.SHUT_RDWR)  # forked processes, as data loaders are, have it too
        holder.close()
