"""The coordinator: a small process that serves a `HostedRun` over gRPC, from its start to its end.

Payloads pass through it only between sites that accept no connection, encrypted (`relaying`).
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from datetime import datetime
from typing import Any

import grpc
import grpc.aio

from gossamer.cluster.coordinator.bucket import RunBucket
from gossamer.cluster.coordinator.clock import Clock
from gossamer.cluster.coordinator.collector import ModelCollector
from gossamer.cluster.coordinator.hosted_run import HostedRun, Listener
from gossamer.cluster.coordinator.monitoring.metrics_server import serving_metrics
from gossamer.cluster.coordinator.place_leases import SPARES_MAX, PlaceLeases
from gossamer.cluster.coordinator.requests.callers import Callers
from gossamer.cluster.coordinator.requests.control import run_status
from gossamer.cluster.coordinator.requests.service import Service
from gossamer.cluster.coordinator.store import address_file
from gossamer.cluster.net.certs import (
    Credentials,
)
from gossamer.cluster.net.channels import connections_of, new_server
from gossamer.cluster.net.keepalive import Keepalive
from gossamer.cluster.outcome import is_launched
from gossamer.cluster.progress_lines import (
    position_of,
    showing_progress,
    troubles_to_show,
)
from gossamer.cluster.relay.server import WINDOW_BYTES, relay_connections
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.errors import NotOwner
from gossamer.runtime.membership.protocol import (
    MAX_MESSAGE_BYTES,
    Status,
    Trouble,
)

_SAVING_S = 25.0  # of the 30 s that schedulers allow after SIGTERM


class Coordinator(HostedRun):
    """One run's coordinator. `start` it, then `close` it.

    Args:
        settings: the run, the address to listen at, and the store.
        credentials: the coordinator's certificate; None only if it listens on loopback.
        clock: replaced in tests.
        listener: called with each event, as (kind, fields).

    Raises `ConfigError`, or `CheckpointError` if the store is damaged.
    """

    def __init__(
        self,
        settings: CoordinatorSettings,
        *,
        credentials: Credentials | None = None,
        clock: Clock | None = None,
        listener: Listener | None = None,
    ) -> None:
        super().__init__(settings, credentials=credentials, clock=clock, listener=listener)
        self._callers = Callers(self)
        self._connection = contextlib.ExitStack()  # of the notices with the history
        self._server: grpc.aio.Server | None = None

    async def start(self, models: ModelCollector | None = None) -> str:
        """Listen, and return the address. Raises `ConfigError` if that is impossible."""
        self.places = PlaceLeases(self.clock.now())
        self.models = models
        most = connections_of(self.plan.num_peers)
        most += SPARES_MAX if self.plan.founding.max_workers else 0
        if self.relaying is not None:
            most += relay_connections(self.plan.num_peers)
        server, address = new_server(
            Service(self, self._callers).handlers(),
            self.settings.listen,
            self.credentials,
            self.plan.keepalive_s,
            largest_bytes=MAX_MESSAGE_BYTES,
            connections=most,
            streams=64,
            calls=2 * most,
            window_bytes=None if self.relaying is None else WINDOW_BYTES,
        )
        if self.relaying is not None:
            server.add_generic_rpc_handlers((self.relaying.relay.handlers(),))
        if models is not None:
            handlers = models.handlers(lambda: self.membership, self._callers.admit, self.restart)
            server.add_generic_rpc_handlers((handlers,))
        self._callers.revoke(self.listed_at_start)
        self.commit()
        self.failed = asyncio.get_running_loop().create_future()
        soon = asyncio.get_running_loop().call_soon_threadsafe
        self._connection.enter_context(
            self.notices.connected(lambda notice: soon(self.store_notice, notice))
        )
        with self.notices.entered():  # for the handlers of requests
            if self.bucket is not None:  # as late as this, a start that fails replaces nobody
                await self.bucket.claim()
            await server.start()
        self._server = server
        self.start_task(self._tick())
        if self.credentials is not None:
            self.start_task(self._callers.watch_certificates())
        if self.bucket is not None:
            self.start_task(self.bucket.keep_copying())
            self.start_task(self._list_for_resumes(self.bucket))
        with contextlib.suppress(OSError):  # saving the store says what is wrong with the disk
            address_file(self.settings.store).write_text(address, encoding="utf-8")
        return address

    async def close(self, grace_s: float = 1.0) -> None:
        """Close all connections and the store, which keeps the run."""
        await self.stop_serving(grace_s)
        self.notices.flush()
        self._connection.close()
        await asyncio.sleep(0)  # the last notices are stored
        is_open = self._server is not None and not self.is_closed
        if self.bucket is not None and is_open:
            with contextlib.suppress(NotOwner):  # the copy is its successor's
                await self.bucket.flush(with_history=True)
        self.is_closed = True
        self.store.close()
        self.trackers.close()

    async def stop_serving(self, grace_s: float) -> None:
        """Close all connections; the history takes measurements until `close`."""
        if self.is_closing:
            return
        self.is_closing = True
        if self.membership.phase == "ended":  # perhaps since the last tick; a trial needs that
            self.predict()
        for watcher in self.watchers.values():
            watcher.set()
        if self.relaying is not None:
            self.relaying.relay.close()
        if self._server is not None:
            address_file(self.settings.store).unlink(missing_ok=True)
            await self._server.stop(grace_s)
        for task in list(self.tasks):
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    def status(self) -> Status:
        """Return the status of the run."""
        return run_status(self)

    def certificate_ends(self) -> dict[str, datetime]:
        """Return the expiry time of each certificate in use, by holder."""
        return self._callers.certificate_ends()

    def shown_troubles(self) -> list[Trouble]:
        """Return the troubles as the console shows them."""
        troubles = list(self.troubles())
        return troubles_to_show(self.status()) if troubles and is_launched() else troubles

    async def _tick(self) -> None:
        """Advance the membership's time periodically, which ends the leases that run out."""
        every_s = min(0.25, self.plan.deadline_s / 8)
        reviewed_s = -math.inf
        while True:
            await self.clock.sleep(every_s)
            self.keepalive.note_delay(Keepalive.longest_delay_s, self.clock.now())
            self.membership.declaring = set(self.declarations.present)
            self.membership.tick(self.clock.now())
            self.end_futile_wait()
            self.commit()
            if self.relaying is not None:
                self.relaying.tick()
            if self.clock.now() >= reviewed_s + self.plan.report_every_s - every_s / 2:
                reviewed_s = self.clock.now()
                self._review()
            self.trouble_watch.look(self.membership, self.note_with_expiry(), self.clock.now())
            if note := self.notes.due(self.waiting_note, self.clock.now()):
                self.emit("waiting", {"message": note})

    def _review(self) -> None:
        """Draw the conclusions from the processes' reports; more often than they come is futile."""
        self.predict()
        self.history.note_ages(self.status, self.membership.generation)
        self.complete_rounds()
        self.notices.flush_if_due()
        self.adviser.look(self.membership.seats)

    async def _list_for_resumes(self, bucket: RunBucket) -> None:
        """Tell the membership of the bucket's checkpoints, whenever the run is to begin."""
        while True:
            await asyncio.sleep(0.1)
            membership = self.membership
            if membership.listing.is_wanted:
                found = await bucket.checkpoints(membership.run_id)
                membership.listing.take(found, self.clock.now())
                membership.tick(self.clock.now())
                self.commit()


async def _await_leaving(coordinator: Coordinator, linger_s: float) -> None:
    """Wait a moment for the workers to leave, and longer for those that save a round first."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    while True:
        alive = [r for r in coordinator.membership.seats if r.alive and r.role == "worker"]
        if not alive:
            return
        saves = all(record.figures.get("ends_at_signal") for record in alive)
        patience_s = _SAVING_S if saves else linger_s
        if loop.time() - began_s > patience_s:
            return
        await asyncio.sleep(0.05)


async def serve(
    settings: CoordinatorSettings,
    *,
    credentials: Credentials | None = None,
    stop: asyncio.Event | None = None,
    listener: Listener | None = None,
    on_start: Callable[[str], None] | None = None,
    linger_s: float = 2.0,
    metrics: str | None = None,
    awaits_leaving: bool = False,
    show_progress: Callable[[str], None] | None = None,
    models: ModelCollector | None = None,
) -> Status:
    """Coordinate one run until it has ended, or `stop` is set.

    Args:
        settings, credentials, listener: see `Coordinator`.
        stop: ends it early; the store keeps the run.
        on_start: called with the address that it listens at.
        linger_s: how long it still answers after the run has ended.
        metrics: HOST:PORT at which to serve Prometheus metrics.
        awaits_leaving: after `stop`, answer workers that have got the same signal until they have
            left, so that the store has the run as stopped.
        show_progress: takes the progress lines.
        models: serves exports, and fetches the model at the end.

    Returns the last status. Raises `ConfigError`, `CheckpointError` or `NoState`.
    """
    coordinator = Coordinator(settings, credentials=credentials, listener=listener)
    stop = stop or asyncio.Event()
    try:
        address = await coordinator.start(models)
        if on_start is not None:
            on_start(address)
        waits: list[asyncio.Future[Any]]
        waits = [asyncio.ensure_future(event.wait()) for event in (coordinator.ended, stop)]
        assert coordinator.failed is not None
        try:
            async with serving_metrics(coordinator, metrics, stop):
                with showing_progress(
                    lambda: position_of(coordinator.status()),
                    show_progress,
                    coordinator.shown_troubles,
                ):
                    await asyncio.wait([*waits, coordinator.failed], return_when="FIRST_COMPLETED")
                if coordinator.no_state:  # the sites are to hear of it
                    await _await_leaving(coordinator, _SAVING_S)
                if coordinator.failed.done():
                    coordinator.failed.result()
                if coordinator.ended.is_set():
                    if models is not None:
                        waits.append(asyncio.create_task(models.finish()))
                        await asyncio.wait(waits[1:], return_when="FIRST_COMPLETED")
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(linger_s):
                            await stop.wait()
                elif awaits_leaving:
                    await _await_leaving(coordinator, linger_s)
        finally:
            for wait in waits:
                wait.cancel()
        status = coordinator.status()
        has_finished = status.phase == "ended" and not status.failure
        if has_finished and models is not None and models.failure:
            return status.model_copy(update={"failure": models.failure, "is_undelivered": True})
        return status
    finally:
        await coordinator.close()
