"""A launch on this machine or on Ray: all sites of a run, started as `gossamer start` starts each.

Each site, and the coordinator with its syncers, has a `SiteSession`. That restarts and ends its
processes and judges their outcomes, as on a machine of its own. This module decides only what
concerns all sites: when the run cannot go on, and in which order they stop.

The coordinator runs in the launcher's process, which has imported PyTorch already. A process of its
own would hold up every site for that import.
"""

import asyncio
import shutil
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.cluster.coordinator.monitoring.metrics_server import serving_metrics
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.net.addresses import reachable
from gossamer.cluster.net.certs import COORDINATOR, describe_peer
from gossamer.cluster.outcome import Outcome
from gossamer.cluster.progress_lines import position_of, showing_progress
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import WORKER_GLOB
from gossamer.core.process.signals import signals_call
from gossamer.core.shell import gossamer_command
from gossamer.core.units import format_workers
from gossamer.deployment import credentials_of
from gossamer.errors import (
    ConfigError,
    GossamerError,
    Interrupted,
    ProgramChanged,
    RunFailed,
    Spoilt,
)
from gossamer.launch.local.console import LocalConsole
from gossamer.launch.local.local_sites import LOG, OUTCOMES, local_sites
from gossamer.launch.local.record import LaunchRecord
from gossamer.launch.local.resources import Resources
from gossamer.launch.processes.child import Emit
from gossamer.launch.processes.programs import Program
from gossamer.launch.processes.supervisor import StartedProcess, Supervisor
from gossamer.launch.results import RunResults
from gossamer.launch.sites.site_session import MAIN, GivenUp, SiteSession
from gossamer.launch.summary import summary_of
from gossamer.notices import details_to, notify
from gossamer.report.cluster_view import ClusterView
from gossamer.runtime.guard.alarms import GUARD_EVENTS
from gossamer.runtime.membership.views import note_of

REFRESH_S = 0.25
STOP_GRACE_S = 3.0  # Ctrl-C ends everything within 5 s, what comes after included
PATIENCE_S = 10.0  # from the run's end until the workers that it has left behind are killed
_QUIET_STATES = ("starting", "alive", "finished")


def launch_here(
    record: LaunchRecord,
    resources: AbstractContextManager[Resources],
    metrics: str | None = None,
    *,
    verbose: bool = False,
) -> RunResults:
    """Run a record's work, and return its results. Raises as `LocalLaunch.run` does.

    Errors get notes: where the files are, and how to continue. `metrics` is as in `serve`.
    """
    folder, recipe = record.work.folder, record.work.recipe
    title = f"{recipe.method.name}, {format_workers(recipe.train.workers)}"

    def resume_advice(words: str) -> str:
        """Return `words` and the command that resumes the run, or that it cannot be resumed."""
        if not any(complete(worker) for worker in folder.glob(WORKER_GLOB)):
            return f"no checkpoint was saved in {folder}; a new run needs a new folder"
        return f"{words}: {gossamer_command('launch', '--resume', folder)}"

    async def work(entered: Resources, view: ClusterView) -> RunResults:
        return await LocalLaunch(record, entered, view).run(metrics)  # made in its event loop

    log = None if verbose else folder / LOG
    try:
        with resources as entered, ClusterView(title) as view, details_to(log):
            return asyncio.run(work(entered, view))
    except Interrupted as error:
        error.add_note(resume_advice("continue with"))
        raise
    except ConfigError:
        raise
    except GossamerError as error:
        error.add_note(f"files: {folder}")
        if not isinstance(error, Spoilt):  # such a run has no rounds left, and names its remedy
            error.add_note(resume_advice("continue from the newest checkpoints with"))
        raise


class LocalLaunch:
    """Runs the coordinator and all sites until the run ends or is stopped."""

    def __init__(self, record: LaunchRecord, resources: Resources, view: ClusterView) -> None:
        self._record = record
        self._resources = resources
        self._view = view
        self._settings = record.settings(resources.listen)
        self._workers = range(self._settings.workers)
        self._console = LocalConsole(view, self._name)
        self._stop = asyncio.Event()
        self._hosted = _HostedCoordinator()
        self._sessions: list[SiteSession] = []  # the coordinator's, and then each worker's
        self._running: dict[asyncio.Task[Outcome], SiteSession] = {}
        self._failed: set[int] = set()  # workers that have left the run for good
        self._killed: set[int] = set()
        self._failure: GossamerError | None = None  # for which the run is stopped
        self._late_failure: GossamerError | None = None  # of a program that had finished the run
        self._ended_s: float | None = None  # when the run was over
        self._has_told_of_wait = False
        credentials = credentials_of(resources.certificates, COORDINATOR)
        self._coordinator = Coordinator(
            self._settings, credentials=credentials, listener=self._on_coordinator_event
        )
        record.follow(self._coordinator, view.say)

    async def run(self, metrics: str | None = None) -> RunResults:
        """Run, and write the results. Raises `Interrupted`, `ConfigError` or `RunFailed`."""
        coordinator, record = self._coordinator, self._record
        coordinator.notices.enter()  # the launcher's problems are the run's too
        try:
            await self._train(metrics)
            await coordinator.stop_serving(0.2)
            seats = coordinator.membership.seats
            members = {worker for worker in self._workers if not seats[worker].retired}
            is_unfinished = members - record.finished or not record.finished
            if (self._is_stopped or self._failure) and is_unfinished:
                record.on_stop()
                self._say_verdict()
                raise self._failure or Interrupted("the run was stopped")
            figures = await record.finish()  # its evaluations belong in the history
            status = coordinator.status()
            failure = figures.get("failure") or status.failure
            if failure or self._late_failure:
                self._say_verdict()
        finally:
            await coordinator.close(0.2)
        summary = summary_of(record.work.folder, status, figures | {"lost": record.lost})
        results = record.write_results(summary)
        if failure:
            raise Outcome("spoilt", failure).error()
        if self._late_failure:
            raise self._late_failure
        return results

    async def _train(self, metrics: str | None) -> None:
        coordinator = self._coordinator
        address = reachable(await coordinator.start())
        if self._settings.note:
            notify("auto_outer", self._settings.note, severity="info")
        shown: set[str] = set()
        self._sessions = [
            SiteSession(site, self._on_process_event, place=self._place, shown=shown)
            for site in local_sites(self._record.work, self._resources, address)
        ]
        self._peer_ids = {self._name(peer_id): peer_id for peer_id in self._peers}
        show = None if self._view.is_live else self._view.say
        with (
            signals_call(self._stop.set),
            showing_progress(lambda: position_of(coordinator.status()), show, coordinator.troubles),
            _emptied(self._record.work.folder / OUTCOMES),
        ):
            async with serving_metrics(coordinator, metrics, self._stop):
                await self._record.before_workers(self._stop)
                if not self._stop.is_set():
                    await self._supervise()

    async def _place(self, program: Program, emit: Emit) -> StartedProcess:
        if program.name == COORDINATOR:
            return self._hosted
        return await self._resources.start(program, emit)

    # ------------------------------------------------------------------------------ the whole run

    async def _supervise(self) -> None:
        self._running = {asyncio.create_task(each.run()): each for each in self._sessions}
        stopping = asyncio.create_task(self._stop.wait())
        failed = self._coordinator.failed
        assert failed is not None
        try:
            while self._running and not (self._stop.is_set() or self._failure):
                waits = [*self._running, stopping, failed]
                await asyncio.wait(waits, timeout=REFRESH_S, return_when="FIRST_COMPLETED")
                if failed.done():
                    failed.result()
                self._judge_ended_sites()
                self._show()
                self._follow_end()
                self._check_can_continue()
            if self._running:
                await self._stop_sites()
                self._judge_ended_sites()
        finally:
            for task in (stopping, *self._running):
                task.cancel()  # which kills a session's processes
            await asyncio.gather(stopping, *self._running, return_exceptions=True)
            self._console.show_due(wait_s=0)
        self._record.look()

    def _judge_ended_sites(self) -> None:
        for task in [task for task in self._running if task.done()]:
            session = self._running.pop(task)
            try:
                task.result()
            except Interrupted:
                continue  # by a stop or a drain
            except GossamerError as error:
                self._on_failure(session, error)

    def _on_failure(self, session: SiteSession, error: GossamerError) -> None:
        """Decide what a site's failure means for the run. Raises it if nothing is worth saving.

        A worker that is refused before its first step stops the launch, which would otherwise train
        without a site that the user has asked for. One that is refused later ends none that trains.
        """
        membership = self._coordinator.membership
        worker = self._peer_ids.get(session.names[MAIN])
        is_late = isinstance(error, ProgramChanged) and membership.phase == "ended"
        if isinstance(error, ConfigError) and not (is_late or self._continues_without(worker)):
            raise error
        is_program = worker is not None and bool(self._record.work.options.words)
        has_finished = session.outcome is not None and session.outcome.ending == "finished"
        if worker is None and membership.phase != "ended":  # nothing is merged without its syncer
            self._failure = error
        elif is_program and has_finished:
            self._late_failure = self._late_failure or error  # as the program would fail alone
        elif not (isinstance(error, GivenUp | Spoilt) or (is_program and session.outcome)):
            # Those have their own lines, and a program prints the error with which it ends.
            notify("process_died", str(error))
        if worker is not None and not has_finished:
            self._failed.add(worker)

    def _continues_without(self, worker: int | None) -> bool:
        seats = self._coordinator.membership.seats
        others = (seat for seat in seats if seat.role == "worker" and seat.worker != worker)
        has_stepped = worker is not None and seats[worker].has_stepped
        return has_stepped and any(seat.phase in ("running", "finished") for seat in others)

    def _check_can_continue(self) -> None:
        """Raise `RunFailed` if the other sites wait in vain for one that has failed."""
        membership = self._coordinator.membership
        failed = [worker for worker in sorted(self._failed) if not membership.seats[worker].retired]
        if not failed or membership.phase != "gathering" or self._is_stopped:
            return
        if not any(session in self._running.values() for session in self._sessions[1:]):
            return  # the record says why all have ended
        members = [m for m in membership.seats if m.alive or m.worker in self._peers]
        left = [m for m in members if m.worker not in failed and not m.retired]
        enough = self._settings.min_workers or sum(
            not membership.seats[worker].retired for worker in self._workers
        )
        has_enough = sum(member.role == "worker" for member in left) >= enough
        lacks_state = membership.history and all(
            member.phase == "waiting" and member.attached and not member.checkpoint_rounds
            for member in left
        )
        holder = membership.setback and membership.setback.holder
        if holder in failed or lacks_state or not has_enough:
            needed = next((worker for worker in failed if worker == holder), failed[-1])
            raise RunFailed(
                f"{self._name(needed)} is not restarted, and the run cannot continue without it: "
                f"{note_of(membership)}"
            )

    def _follow_end(self) -> None:
        """End the coordinator's session with the run, or when no worker is left."""
        first, *sites = self._sessions
        membership = self._coordinator.membership
        newcomers = (s for s in membership.seats if s.worker not in self._peers)
        has_workers = any(s in self._running.values() for s in sites) or any(
            seat.alive for seat in newcomers
        )
        if has_workers and not self._coordinator.ended.is_set():
            return
        if membership.phase != "ended" and not membership.is_stopping:
            first.interrupt()  # its syncers would wait for ever
            return
        self._hosted.end(Outcome("finished" if membership.phase == "ended" else "stopped"))
        for session in self._sessions:
            session.supervisor.stop_restarting()
        self._ended_s = self._ended_s or time.monotonic()
        self._kill_hung()
        self._end_left_behind(time.monotonic() - self._ended_s)

    def _end_left_behind(self, waited_s: float) -> None:
        """End the workers that the run has ended without. The others may take their time."""
        seats = self._coordinator.membership.seats
        alive = [worker for worker in self._alive() if worker in self._workers]
        for worker in set(alive) - self._killed:
            if seats[worker].phase in ("running", "finished"):
                continue
            if waited_s > PATIENCE_S:
                text = f"{self._name(worker)} is killed, as it does not end and the run is over"
                notify("process_killed", text)
                self._kill(worker)
            elif waited_s > STOP_GRACE_S:
                self._sessions[1 + worker].interrupt()
        names = ", ".join(str(worker) for worker in alive if worker in self._record.finished)
        if names and waited_s > PATIENCE_S and not self._has_told_of_wait:
            self._has_told_of_wait = True
            text = f"the run is over; waiting for the program of worker {names} to end"
            notify("waits_for_program", text, severity="info")

    def _kill_hung(self) -> None:
        """Kill the processes that hang when the run is over: they would never end."""
        membership = self._coordinator.membership
        for peer_id in set(self._alive()) - self._killed:
            member = membership.seats[peer_id]
            is_evicted = member.phase == "lost" and member.cause in ("hang", "silent")
            if is_evicted or peer_id in membership.overdue:
                text = f"{self._name(peer_id)} is killed, as it hangs and the run is over"
                notify("process_killed", text)
                self._kill(peer_id)

    # ------------------------------------------------------------------------------------- a stop

    async def _stop_sites(self) -> None:
        """End all processes, and kill those that neither save nor end in `STOP_GRACE_S`."""
        text = "stopping; waiting for the processes to save and end (Ctrl-C again stops at once)"
        notify("stopping", text, severity="info")
        first, *sites = self._sessions
        first.supervisor.stop_restarting()
        for session in sites:
            session.interrupt()
        due_s = time.monotonic() + STOP_GRACE_S
        while self._alive() and time.monotonic() < due_s:
            saving = self._saving()
            seats = self._coordinator.membership.seats
            # A worker needs the syncers until it has asked them for its last merge.
            if all(seats[w].figures.get("ends_at_signal") for w in saving if w in self._workers):
                first.interrupt()
            await asyncio.sleep(0.02)
            if saving:
                due_s = time.monotonic() + STOP_GRACE_S
        first.interrupt()
        if late := self._alive():
            names = ", ".join(map(self._name, late))
            notify("process_killed", f"killed, as they did not end in time: {names}")
            for peer_id in late:
                self._kill(peer_id)
        await asyncio.wait(self._running)

    def _saving(self) -> set[int]:
        """Return the stopped processes that may be completing their round, to save it."""
        membership = self._coordinator.membership
        saves = self._record.saves_at_stop
        running = [member for member in membership.seats if member.phase == "running"]
        saving = {s.worker for s in running if saves or s.figures.get("saves_at_signal")}
        return saving.intersection(self._alive()).difference(membership.overdue)

    @property
    def _is_stopped(self) -> bool:
        """Return whether somebody has stopped the run: here, or by `gossamer stop`."""
        return self._stop.is_set() or self._coordinator.membership.is_stopping

    # ------------------------------------------------------------------------------ the processes

    @property
    def _peers(self) -> range:
        return range(self._settings.workers + self._settings.syncers)

    def _name(self, peer_id: int) -> str:
        return describe_peer(peer_id, self._settings.workers, self._settings.syncers)

    def _supervisor_of(self, peer_id: int) -> tuple[Supervisor, int]:
        """Return the supervisor of a worker or syncer, and the number that it has there."""
        if peer_id in self._workers:
            return self._sessions[1 + peer_id].supervisor, MAIN
        return self._sessions[0].supervisor, 1 + peer_id - len(self._workers)

    def _state(self, peer_id: int) -> str:
        supervisor, number = self._supervisor_of(peer_id)
        return supervisor.workers[number].state

    def _alive(self) -> list[int]:
        found = {peer_id: self._supervisor_of(peer_id) for peer_id in self._peers}
        return [peer_id for peer_id, (own, number) in found.items() if number in own.alive]

    def _kill(self, peer_id: int) -> None:
        self._killed.add(peer_id)
        supervisor, number = self._supervisor_of(peer_id)
        supervisor.end([number], at_once=True)

    # ------------------------------------------------------------------------------------- events

    def _show(self) -> None:
        self._record.look()
        self._console.show_due()
        if self._view.is_live:
            states = {peer_id: self._state(peer_id) for peer_id in self._peers}
            unusual = {w: state for w, state in states.items() if state not in _QUIET_STATES}
            self._view.update(self._coordinator.status().model_dump(mode="json"), states=unusual)

    def _say_verdict(self) -> None:
        """Show the verdict on a run whose command ends with an error, and so prints no results."""
        if verdict := self._coordinator.status().verdict:
            self._view.say("\n".join(verdict.lines()))

    def _on_coordinator_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "lost" and (self._is_stopped or self._failure):
            return  # the processes were asked to end
        if fields.get("start") == "wait":
            return  # nothing is decided yet
        if kind == "leaving" and fields["worker"] is None:
            for session in self._sessions:
                session.supervisor.stop_restarting()
        elif kind in ("leaving", "spoilt") and fields["worker"] in self._peers:
            supervisor, number = self._supervisor_of(fields["worker"])
            supervisor.release(number)
        self._console.on_coordinator_event(kind, fields)
        if kind not in GUARD_EVENTS:  # which the worker's journal has
            self._record.on_coordinator_event(kind, fields)

    def _on_process_event(self, name: str, kind: str, fields: dict[str, Any]) -> None:
        peer_id = self._peer_ids.get(name)
        text = fields["line"] if kind == "says" else fields["message"] if kind == "warning" else ""
        repeats_advice = any(advice in text for advice in self._coordinator.advice)
        # A peer cannot tell a stop from a crash; the coordinator's "lost" has the cause.
        if peer_id is None or repeats_advice or kind == "lost":
            return
        if kind == "says":
            well = (w for w in self._workers if self._state(w) not in ("pausing", "given up"))
            leads = peer_id == next(well, None)
            self._console.on_line(peer_id, text, leads=leads, is_traceback=fields["is_traceback"])
        else:
            self._record.on_process_event(peer_id, kind, fields)
            self._console.on_process_event(peer_id, kind, fields)


class _HostedCoordinator:
    """The launcher's coordinator as the main process of its session; see `StartedProcess`.

    It serves on after this has ended, as late sites and the last evaluation still need it.
    """

    host = "the launcher's process"

    def __init__(self) -> None:
        self.outcome: Outcome | None = None
        self._has_ended = asyncio.Event()

    def end(self, outcome: Outcome | None = None) -> None:
        self.outcome = self.outcome or outcome
        self._has_ended.set()

    stop = kill = end

    async def wait(self) -> int:
        await self._has_ended.wait()
        return 0

    def last_words(self) -> str:
        return ""


@contextmanager
def _emptied(folder: Path) -> Iterator[None]:
    """Remove a folder now, as a killed launcher leaves it, and after the block."""
    remove = partial(shutil.rmtree, folder, ignore_errors=True)
    remove()
    try:
        yield
    finally:
        remove()
