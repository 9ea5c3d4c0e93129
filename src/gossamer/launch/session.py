"""The part that all launched runs share: coordinator, processes and the live view."""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from gossamer.cluster.coordinator.monitoring.metrics_server import serving_metrics
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.net.addresses import reachable
from gossamer.cluster.net.certs import describe_peer
from gossamer.cluster.outcome import Outcome
from gossamer.cluster.progress_lines import position_of, showing_progress
from gossamer.cluster.record.fold import RunClock, RunFold
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import WORKER_GLOB
from gossamer.core.process.signals import signals_call
from gossamer.core.shell import gossamer_command
from gossamer.deployment import credentials_of
from gossamer.errors import ConfigError, GossamerError, Interrupted, RunFailed, Spoilt
from gossamer.launch.programs import Program
from gossamer.launch.resources import Resources
from gossamer.launch.results import RunResults
from gossamer.launch.summary import summary_of
from gossamer.launch.supervisor import DEATH_LINES, StartedProcess, Supervisor, describe_exit
from gossamer.notices import details_to, notify
from gossamer.report.cluster_view import ClusterView
from gossamer.report.event_lines import event_line
from gossamer.runtime.guard.alarms import GUARD_EVENTS
from gossamer.runtime.membership.persistence import take_accounts
from gossamer.runtime.membership.views import note_of

LAUNCH_LOG = "log.txt"  # in the run's folder: the details of the launcher and its coordinator
REFRESH_S = 0.25
STOP_GRACE_S = 3.0  # Ctrl-C ends everything within 5 s, what comes after included
QUIET_STATES = ("starting", "alive", "finished")
SHOWN_EVENTS = ("leaving", "lost", "busy", "waiting", "rollback")  # the coordinator's

_LINES = {
    "started": "is started again ({place})",
    "placed": "is {place}",
    "device": "trains on {message}",
    **DEATH_LINES,
    "out_of_sync": "joins again: {reason}",
    "note": "says: {message}",
    "disk": "says: {message}",
    "warning": "warns: {message}",
}


class Session(ABC):
    """Runs the coordinator, the processes and their live view until the run ends or is stopped.

    Args:
        settings: the coordinator's.
        resources: where the processes run.
        restarts: how many times in a row a process that dies is restarted.
        earlier: the last event with totals of the session that this one resumes.
    """

    stopping = "stopping after the step that each worker is in (Ctrl-C again stops at once)"
    _saves_at_stop = False  # of a recipe; a user's program reports this itself
    _runs_programs = False  # which have work of their own after the run
    too_late = "killed, as their step took too long"

    def __init__(
        self,
        settings: CoordinatorSettings,
        resources: Resources,
        view: ClusterView,
        *,
        restarts: int,
        earlier: Mapping[str, Any] | None = None,
    ) -> None:
        self._settings = settings
        self._resources = resources
        self._view = view
        self._workers = range(settings.workers)
        self._restarts = restarts
        self._finished: set[int] = set()
        self._killed: set[int] = set()
        self._late_failure = ""  # of a program that had finished the run
        self._losses: list[dict[str, Any]] = []
        self._stop = asyncio.Event()
        self._fold = RunFold(settings.workers, earlier, num_syncers=settings.syncers, keeps=False)
        self._clock = RunClock(earlier)
        self._former_state: dict[str, Any] | None = None  # see `ProgramPlan.stored`

    # ------------------------------------------------------------------------------ what differs

    @abstractmethod
    def _program(self, peer_id: int, coordinator: str) -> Program:
        """Return the program of a peer id: the workers come first, then the syncers."""

    @abstractmethod
    def _record(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Record an event of the run."""

    @abstractmethod
    def _on_rounds(self, events: list[dict[str, Any]], taking_part: Sequence[int]) -> None:
        """Record the rounds that the run has newly completed."""

    @abstractmethod
    async def _finish(self) -> dict[str, Any]:
        """Return the figures that only this launcher has. Raises `RunFailed` without a result."""

    @abstractmethod
    def _write_results(self, summary: dict[str, Any]) -> RunResults:
        """Call `write_results` with this kind of run's model."""

    # ------------------------------------------------------------------------------------ the run

    async def run(self, metrics: str | None = None) -> RunResults:
        """Run, and write the results. Raises `Interrupted`, `ConfigError` or `RunFailed`."""
        credentials = credentials_of(self._resources.certificates, "coordinator")
        self._coordinator = Coordinator(
            self._settings, credentials=credentials, listener=self._on_coordinator_event
        )
        if self._former_state is not None:
            take_accounts(self._coordinator.membership, self._former_state["membership"])
        self._coordinator.notices.enter()  # the launcher's problems are the run's too
        try:
            address = reachable(await self._coordinator.start())
            if self._settings.note:
                notify("auto_outer", self._settings.note, severity="info")
            self._supervisor = Supervisor(
                self._resources.starter(lambda peer_id: self._program(peer_id, address), address),
                range(self._settings.workers + self._settings.syncers),
                restarts=self._restarts,
                emit=self._on_worker_event,
                name=self._name,
                on_end=self._on_end,
            )
            with signals_call(self._stop.set):
                async with serving_metrics(self._coordinator, metrics, self._stop):
                    show = None if self._view.is_live else self._view.say
                    with showing_progress(
                        lambda: position_of(self._coordinator.status()),
                        show,
                        self._coordinator.troubles,
                    ):
                        await self._supervise()
            await self._coordinator.stop_serving(0.2)
            seats = self._coordinator.membership.seats
            members = {worker for worker in self._workers if not seats[worker].retired}
            is_unfinished = members - self._finished or not self._finished
            if self._is_stopped and is_unfinished:
                self._record_stop()
                self._say_verdict()
                raise Interrupted("the run was stopped")
            figures = await self._finish()  # its evaluations belong in the history
            status = self._coordinator.status()
            failure = figures.get("failure") or status.failure
            if failure or self._late_failure:
                self._say_verdict()
        finally:
            await self._coordinator.close(0.2)
        summary = summary_of(self._settings.store.parent, status, figures | {"lost": self._losses})
        results = self._write_results(summary)
        if failure:
            raise Outcome("spoilt", failure).error()
        if self._late_failure:
            raise RunFailed(self._late_failure)
        return results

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
                    self._supervisor.stop_restarting()
                    self._let_end()
                elif missed := self._missing_process():
                    raise RunFailed(
                        f"{missed} is not restarted, and the run cannot continue without it: "
                        f"{note_of(self._coordinator.membership)}"
                    )
            if failed.done():
                failed.result()
            if self._stop.is_set():
                notify("stopping", self.stopping, severity="info")
                late = await self._supervisor.stop(STOP_GRACE_S, self._is_saving, self._needed)
                if late:
                    names = ", ".join(self._name(peer_id) for peer_id in late)
                    notify("process_killed", f"{self.too_late}: {names}")
            await running
        finally:
            stopping.cancel()
            if not running.done():
                running.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await running

    async def _on_end(self, peer_id: int, process: StartedProcess, code: int) -> bool:
        """Tell of a failure that no restart follows.

        A worker that is refused before its first step stops the launch, which would otherwise train
        without a site that the user has asked for. One that is refused later ends none that trains.
        """
        membership = self._coordinator.membership
        name = self._name(peer_id)
        others = [s for s in membership.seats if s.role == "worker" and s.worker != peer_id]
        continues = membership.seats[peer_id].has_stepped and any(
            other.phase in ("running", "finished") for other in others
        )
        match process.outcome:
            case Outcome("refused", message) if continues and peer_id in self._workers:
                self._supervisor.release(peer_id)
                notify("process_died", f"{name} is refused, and is not restarted: {message}")
            case Outcome("finished", message, reason) if code and not self._is_stopped:
                how = f"then failed ({describe_exit(code)}): {process.last_words()}"
                if reason == "refused_later":
                    how = f"was then refused: {message}"
                self._note_late_failure(peer_id, how)
        return False

    def _note_late_failure(self, peer_id: int, how: str) -> None:
        """Tell of a failure after the run. A program's fails the launch, as it would fail alone."""
        text = f"{self._name(peer_id)} has finished the run, and {how}"
        is_program = self._runs_programs and peer_id in self._workers
        if is_program and not self._late_failure:
            self._late_failure = text
        else:
            notify("process_died", text)

    def _is_saving(self) -> bool:
        """Return whether a stopped worker may be completing its round, to save it."""
        return bool(self._saving())

    def _needed(self) -> set[int]:
        """Return the syncers, while a stopped worker has yet to ask them for its last merge."""
        seats = self._coordinator.membership.seats
        workers = self._saving().intersection(self._workers)
        if all(seats[worker].figures.get("ends_at_signal") for worker in workers):
            return set()
        return set(self._supervisor.workers).difference(self._workers)

    def _saving(self) -> set[int]:
        membership = self._coordinator.membership
        running = [member for member in membership.seats if member.phase == "running"]
        saving = {
            s.worker for s in running if self._saves_at_stop or s.figures.get("saves_at_signal")
        }
        return saving.intersection(self._supervisor.alive).difference(membership.overdue)

    def _let_end(self) -> None:
        """Kill the processes that hang when the run is over: they would never end."""
        membership = self._coordinator.membership
        for peer_id in set(self._supervisor.alive) - self._killed:
            member = membership.seats[peer_id]
            is_evicted = member.phase == "lost" and member.cause in ("hang", "silent")
            if is_evicted or peer_id in membership.overdue:
                self._killed.add(peer_id)
                notify(
                    "process_killed",
                    f"{self._name(peer_id)} is killed, as it hangs and the run is over",
                )
                self._supervisor.end([peer_id], at_once=True)

    def _missing_process(self) -> str:
        """Return the name of a needed process that is no longer restarted; "" if there is none."""
        membership = self._coordinator.membership
        supervised = self._supervisor.workers
        given_up = [peer_id for peer_id, record in supervised.items() if record.state == "given up"]
        given_up = [peer_id for peer_id in given_up if not membership.seats[peer_id].retired]
        if not given_up or membership.phase != "gathering" or self._is_stopped:
            return ""
        members = [m for m in membership.seats if m.alive or m.worker in supervised]
        left = [m for m in members if m.worker not in given_up and not m.retired]
        num_workers = sum(member.role == "worker" for member in left)
        enough = self._settings.min_workers or sum(
            not membership.seats[worker].retired for worker in self._workers
        )
        has_enough = num_workers >= enough and all(peer in self._workers for peer in given_up)
        lacks_state = membership.history and all(
            member.phase == "waiting" and member.attached and not member.checkpoint_rounds
            for member in left
        )
        if membership.setback is not None and membership.setback.holder in given_up:
            return self._name(membership.setback.holder)
        if has_enough and not lacks_state:
            return ""
        return self._name(given_up[-1])

    def _show(self) -> None:
        if self._view.is_live:
            supervised = self._supervisor.workers
            states = {
                w: record.state
                for w, record in supervised.items()
                if record.state not in QUIET_STATES
            }
            status = self._coordinator.status().model_dump(mode="json")
            self._view.update(status, states=states)

    @property
    def _is_stopped(self) -> bool:
        """Return whether somebody has stopped the run: here, or by `gossamer stop`."""
        return self._stop.is_set() or self._coordinator.membership.is_stopping

    # ------------------------------------------------------------------------------------- events

    def _name(self, peer_id: int) -> str:
        """Return the name of a process, for people."""
        return describe_peer(peer_id, len(self._workers), self._settings.syncers)

    def _goodput(self) -> dict[str, Any]:
        """Return an event's goodput."""
        return {"goodput": self._coordinator.membership.accounts.total().goodput}

    def _say_verdict(self) -> None:
        """Show the verdict on a run whose command ends with an error, and so prints no results."""
        if verdict := self._coordinator.status().verdict:
            self._view.say("\n".join(verdict.lines()))

    def _record_stop(self) -> None:
        self._record("stopped", self._fold.standing(self._clock.time_s()) | self._goodput())

    def _on_boundary(self, worker: int, fields: Mapping[str, Any]) -> None:
        delay_s = fields.get("delay_s", 0.0)  # the event has waited for its checkpoint
        self._clock.start(delay_s)
        time_s = self._clock.time_s(delay_s)
        self._fold.add("boundary", fields, worker=worker, time_s=time_s)
        activity = fields.get("activity")
        if activity is not None:
            about = {"time_s": time_s, "worker": worker, "round": fields["round"]}
            self._record("activity", about | activity)
        self._show_rounds(time_s)

    def _show_rounds(self, time_s: float) -> None:
        workers = self._coordinator.membership.seats[: len(self._workers)]
        taking_part = [s.worker for s in workers if s.phase in ("running", "finished")]
        if events := self._fold.complete(taking_part, time_s):
            self._on_rounds([event | self._goodput() for event in events], taking_part)

    def _on_coordinator_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "lost" and self._is_stopped:
            return  # the processes were asked to end
        if fields.get("start") == "wait":
            return  # nothing is decided yet
        if kind in GUARD_EVENTS:  # the worker's journal records it
            self._view.say(event_line(kind, fields, name=self._name))
            return
        self._record(kind, fields)
        self._fold.add(kind, fields, time_s=self._clock.time_s())
        if kind == "leaving" and fields["worker"] is None:
            self._supervisor.stop_restarting()  # processes that end cleanly are not restarted
        elif kind in ("leaving", "spoilt"):
            if fields["worker"] in self._supervisor.workers:  # others have joined from elsewhere
                self._supervisor.release(fields["worker"])
        elif kind == "lost" and fields["cause"] != "drained":
            self._losses.append(fields)
        is_shown = kind == "waiting" and self._view.is_live  # the live table shows it
        has_joined_from_donor = kind == "joined" and fields["start"] == "donor"
        needs_line = kind in SHOWN_EVENTS and not is_shown
        if needs_line or has_joined_from_donor:
            self._view.say(event_line(kind, fields, name=self._name))
        if kind == "lost":
            self._show_rounds(self._clock.time_s())

    def _repeats_advice(self, line: str) -> bool:
        """Return whether a worker passes on what the coordinator has said here already."""
        return any(advice in line for advice in self._coordinator.advice)

    def _on_worker_event(self, worker: int, kind: str, fields: dict[str, Any]) -> None:
        if kind == "warning" and self._repeats_advice(fields["message"]):
            return
        if kind == "lost":
            return  # a peer cannot tell a stop from a crash; the coordinator's event has the cause
        if kind == "boundary":
            self._on_boundary(worker, fields)
            return
        if kind == "end" and worker in self._workers:
            self._finished.add(worker)
            last = {"round": fields["rounds_completed"], "loss": fields["train_loss"]}
            self._on_boundary(worker, fields | last)
            return
        self._fold.add(kind, fields, worker=worker, time_s=self._clock.time_s())
        if kind not in ("merged", "stopped", "end"):  # a syncer's totals are in the rounds
            self._record(kind, {"worker": worker, **fields})
        if kind == "settings_changed":
            self._view.say(event_line(kind, fields, name=self._name))
        line = _LINES.get(kind)
        is_first_start = kind == "started" and fields["restarts"] == 0
        name = self._name(worker)
        if kind == "note" and fields["message"].startswith(f"{name} "):
            self._view.say(fields["message"])
        elif line is not None and not is_first_start:
            self._view.say(f"{name} " + line.format(**fields))


def follow(
    title: str,
    folder: Path,
    resources: AbstractContextManager[Resources],
    session_of: Callable[[Resources, ClusterView], Session],
    metrics: str | None = None,
    *,
    verbose: bool = False,
) -> RunResults:
    """Run a session with its files in `folder`, and return its results.

    Errors get notes: where the files are, and how to continue. `metrics` is as in `serve`.
    """

    def resume_advice(words: str) -> str:
        """Return `words` and the command that resumes the run, or that it cannot be resumed."""
        if not any(complete(worker) for worker in folder.glob(WORKER_GLOB)):
            return f"no checkpoint was saved in {folder}; a new run needs a new folder"
        return f"{words}: {gossamer_command('launch', '--resume', folder)}"

    async def work(entered: Resources, view: ClusterView) -> RunResults:
        return await session_of(entered, view).run(metrics)  # created inside its event loop

    log = None if verbose else folder / LAUNCH_LOG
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
