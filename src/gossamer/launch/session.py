"""The part that all launched runs share: coordinator, processes and the live view."""

from __future__ import annotations

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.net.addresses import reachable
from gossamer.cluster.net.certs import describe_peer
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.deployment import credentials_of
from gossamer.errors import ConfigError, GossamerError, Interrupted, RunFailed
from gossamer.launch.programs import Program
from gossamer.launch.resources import Resources
from gossamer.launch.supervisor import Supervisor
from gossamer.membership.views import note_of
from gossamer.report.cluster_view import ClusterView
from gossamer.report.event_lines import event_line
from gossamer.utils.checkpoint_folders import complete
from gossamer.utils.run_files import WORKER_GLOB
from gossamer.utils.shell import gossamer_command
from gossamer.utils.signals import signals_call

REFRESH_S = 0.25
STOP_GRACE_S = 3.0  # Ctrl-C ends everything within 5 s, what comes after included
QUIET_STATES = ("starting", "alive", "finished")
SAID = ("leaving", "lost", "busy", "waiting", "warning")  # events of the coordinator

_LINES = {
    "started": "is started again ({place})",
    "placed": "is {place}",
    "device": "trains on {message}",
    "died": "has died ({exit}): {last_words}; started again in {pause_s:g} s, {restarts_left} "
    "restarts left",
    "given_up": "has died too often ({exit}) and is given up: {last_words}",
    "out_of_sync": "joins again: {reason}",
    "warning": "warns: {message}",
}


class Session(ABC):
    """Coordinator, processes and the view of them, until the run is over or stopped.

    Args:
        settings: the coordinator's.
        places: where the processes are.
        restarts: how often in a row one that has died is started again.
    """

    stopping = "stopping after the step that each worker is in (again: at once)"
    _saves_at_stop = False  # known here; a user's program says so in its reports
    too_late = "killed, as their step took too long"

    def __init__(
        self, settings: CoordinatorSettings, places: Resources, view: ClusterView, *, restarts: int
    ) -> None:
        self._settings = settings
        self._where = places
        self._view = view
        self._workers = range(settings.workers)
        self._restarts = restarts
        self._finished: set[int] = set()
        self._killed: set[int] = set()
        self._losses: list[dict[str, Any]] = []
        self._stop = asyncio.Event()

    # ------------------------------------------------------------------------------ what differs

    @abstractmethod
    def _program(self, place: int, coordinator: str) -> Program:
        """Return what is started at a place: a worker's index, or after these a syncer's."""

    @abstractmethod
    def _record(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Keep an event."""

    @abstractmethod
    def _show_rounds(self) -> None:
        """Show the rounds that were completed since the last call."""

    @abstractmethod
    def _time_s(self) -> float:
        """Seconds since the first worker began."""

    @abstractmethod
    def _give_up(self) -> None:
        """Record that the run was stopped before its end."""

    @abstractmethod
    async def _finish(self) -> dict[str, Any]:
        """Write everything, and return the summary."""

    # ------------------------------------------------------------------------------------ the run

    async def run(self) -> dict[str, Any]:
        """Carry the run out; its summary. Raises `Interrupted`, `ConfigError` or `RunFailed`."""
        credentials = credentials_of(self._where.certificates, "coordinator")
        self._coordinator = Coordinator(
            self._settings, credentials=credentials, listener=self._on_coordinator_event
        )
        try:
            address = reachable(await self._coordinator.start())
            self._supervisor = Supervisor(
                self._where.starter(lambda place: self._program(place, address), address),
                range(self._settings.workers + self._settings.syncers),
                restarts=self._restarts,
                tell=self._on_worker_event,
            )
            with signals_call(self._stop.set):
                await self._supervise()
        finally:
            await self._coordinator.close(0.2)
        if self._is_stopped and len(self._finished) < len(self._workers):
            self._give_up()
            raise Interrupted("the run was stopped")
        summary = await self._finish()
        if failure := self._coordinator.status().failure:
            raise RunFailed(f"the run has ended, but its result is spoilt: {failure}")
        return summary

    async def _supervise(self) -> None:
        running = asyncio.create_task(self._supervisor.run())
        stopping = asyncio.create_task(self._stop.wait())
        failed = self._coordinator.failed
        assert failed is not None
        waits: list[asyncio.Future[Any]] = [running, stopping, failed]
        try:
            while not running.done() and not self._stop.is_set() and not failed.done():
                await asyncio.wait(waits, timeout=REFRESH_S, return_when="FIRST_COMPLETED")
                self._show()
                if self._coordinator.ended.is_set():
                    self._supervisor.let_go()
                    self._let_end()
                elif missed := self._missed_for_good():
                    raise RunFailed(
                        f"{missed} has died too often, and the run cannot continue without it: "
                        f"{note_of(self._coordinator.membership)}"
                    )
            if failed.done():
                failed.result()
            if self._stop.is_set():
                self._view.say(self.stopping)
                late = await self._supervisor.stop(STOP_GRACE_S, self._is_saving)
                if late:
                    names = ", ".join(self._name(place) for place in late)
                    self._view.say(f"{self.too_late}: {names}")
            await running
        finally:
            stopping.cancel()
            if not running.done():
                running.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await running

    def _is_saving(self) -> bool:
        """Return whether a stopped worker may be completing its round, to save it."""
        membership = self._coordinator.membership
        running = [seat for seat in membership.seats if seat.phase == "running"]
        saving = {
            s.worker for s in running if self._saves_at_stop or s.figures.get("saves_at_signal")
        }
        return bool(saving.intersection(self._supervisor.alive).difference(membership.overdue))

    def _let_end(self) -> None:
        """Kill the processes that hang when the run is over: they would never end."""
        membership = self._coordinator.membership
        for place in set(self._supervisor.alive) - self._killed:
            seat = membership.seats[place]
            is_given_up = seat.phase == "lost" and seat.cause in ("hang", "silent")
            if is_given_up or place in membership.overdue:
                self._killed.add(place)
                self._view.say(f"{self._name(place)} is killed, as it hangs and the run is over")
                self._supervisor.end([place], at_once=True)

    def _missed_for_good(self) -> str:
        """Return the process that the run needs and that is restarted no more; "" for none."""
        membership, lives = self._coordinator.membership, self._supervisor.lives
        given_up = [place for place, life in lives.items() if life.state == "given up"]
        if not given_up or membership.phase != "gathering" or self._is_stopped:
            return ""
        left = [seat for seat in membership.seats if seat.worker not in given_up]
        num_workers = sum(seat.role == "worker" for seat in left)
        enough = self._settings.min_workers or self._settings.workers
        has_places = num_workers >= enough and len(left) - num_workers >= self._settings.syncers
        lacks_state = membership.history and all(
            seat.phase == "waiting" and seat.attached and not seat.checkpoint_rounds
            for seat in left
        )
        return "" if has_places and not lacks_state else self._name(given_up[-1])

    def _show(self) -> None:
        if self._view.is_live:
            lives = self._supervisor.lives
            states = {w: life.state for w, life in lives.items() if life.state not in QUIET_STATES}
            status = self._coordinator.status().model_dump(mode="json")
            self._view.update(status, states=states, time_s=self._time_s())

    @property
    def _is_stopped(self) -> bool:
        """Return whether somebody has stopped the run: here, or by `gossamer stop`."""
        return self._stop.is_set() or self._coordinator.membership.is_stopping

    # ------------------------------------------------------------------------------------- events

    def _name(self, place: int) -> str:
        """Return the name of a process, for people."""
        return describe_peer(place, len(self._workers), self._settings.syncers)

    def _on_coordinator_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "lost" and self._is_stopped:
            return  # they end because they were told to
        if fields.get("start") == "wait":
            return  # nothing is decided yet
        self._record(kind, fields)
        if kind == "leaving" and fields["worker"] is None:
            self._supervisor.let_go()  # those that end in order are not started again
        elif kind in ("leaving", "spoilt"):
            if fields["worker"] in self._supervisor.lives:  # others have joined from elsewhere
                self._supervisor.release(fields["worker"])
        elif kind == "lost" and fields["cause"] != "drained":
            self._losses.append(fields)
        is_shown = kind == "waiting" and self._view.is_live  # in the table
        if (kind in SAID and not is_shown) or (kind == "joined" and fields["start"] == "donor"):
            self._view.say(event_line(kind, fields, name=self._name))
        if kind == "lost":
            self._show_rounds()

    def _on_worker_event(self, worker: int, kind: str, fields: dict[str, Any]) -> None:
        self._record(kind, {"worker": worker, **fields})
        line = _LINES.get(kind)
        if line is not None and not (kind == "started" and fields["restarts"] == 0):
            self._view.say(f"{self._name(worker)} " + line.format(**fields))


def follow(
    title: str,
    folder: Path,
    places: AbstractContextManager[Resources],
    session_of: Callable[[Resources, ClusterView], Session],
) -> dict[str, Any]:
    """Carry out a run with its files in `folder`, and return its summary.

    An error leaves with notes: where the files are, and how to go on.
    """

    def resume_advice(words: str) -> str:
        """Return the command that goes on, after `words`; or that there is none."""
        if not any(complete(worker) for worker in folder.glob(WORKER_GLOB)):
            return f"no checkpoint was saved in {folder}; a new run needs a new folder"
        return f"{words}: {gossamer_command('launch', '--resume', folder)}"

    async def work(there: Resources, view: ClusterView) -> dict[str, Any]:
        return await session_of(there, view).run()  # made inside the loop that it lives in

    try:
        with places as there, ClusterView(title) as view:
            return asyncio.run(work(there, view))
    except Interrupted as error:
        error.add_note(resume_advice("continue with"))
        raise
    except ConfigError:
        raise
    except GossamerError as error:
        error.add_note(f"files: {folder}")
        error.add_note(resume_advice("again from the newest checkpoints"))
        raise
