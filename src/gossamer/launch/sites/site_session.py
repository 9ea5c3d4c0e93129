"""The supervision of one site's processes, or of the coordinator's, for every kind of launch.

The *main* process is the worker or the coordinator; the others are syncers. A process is restarted
unless it has left an outcome (`cluster.outcome`), or has ended with exit code 0 or 2. For a
rollback or a change of settings each process ends with the reason "restart", and is started again
with the settings of the next coordinator.

A worker that has not joined hears nothing, so the session watches the run for it: the coordinator,
or without an answer the run's files (`finished_run`). At a stop or the run's end the site ends too.

A spread syncer outlasts its site's worker while the run stops or ends, and all along if no other
could take over from it. With `--only-syncer` it is the main process.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from typing import Any

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.net.addresses import dial
from gossamer.cluster.outcome import (
    FAILED_ENDS,
    Outcome,
    clear_outcome,
    has_met_other_run,
    read_run_end,
    report_outcome,
)
from gossamer.cluster.program_fingerprint import record_outputs, record_program
from gossamer.errors import ConfigError, CoordinatorReplaced, Interrupted, ProgramChanged, RunFailed
from gossamer.launch.processes.child import Child, describe_exit
from gossamer.launch.processes.programs import NOT_ATTACHED, Program
from gossamer.launch.processes.reaper import REFUSED
from gossamer.launch.processes.supervisor import (
    DEATH_LINES,
    EventSink,
    Place,
    StartedProcess,
    Supervisor,
)
from gossamer.launch.sites.finished_run import (
    NEW_RUN_LOOKS,
    check_unchanged,
    late_outcome,
    recorded_outcome,
)
from gossamer.launch.sites.later_runs import LaterRun
from gossamer.launch.sites.site_file import (
    SiteFile,
    explaining_refusal,
)
from gossamer.launch.sites.site_programs import SitePrograms, following, prepared_of
from gossamer.notices import notify
from gossamer.printing import printable
from gossamer.runtime.membership.protocol import ProgramFingerprint, Status

MAIN = 0
LOOK_S = 1.0  # between two looks at the coordinator's file, or at a coordinator that restarts
_DIAL_EVERY_S = 0.2
ASK_S = 20.0  # until files may tell a run's end; a coordinator needs about half of it to start
LINGER_S = 10.0  # in which syncers end by themselves after `gossamer stop`; not after a drain
GRACE_S = 120.0  # for saving, unless a user or a scheduler has asked, who can cut it short


class GivenUp(RunFailed):
    """Raised for a process that has died too often to be restarted."""


class SiteSession:
    """Runs the processes of a site file.

    Args:
        listener: gets each process's name with its events, such as "says" for a line of output.
        place: starts a process.
        shown: see `Supervisor`.

    Attributes:
        outcome: that of the main process, once it has ended for good.
        wanted: the coordinator's file, with the settings of its next restart.
    """

    def __init__(
        self,
        site: SitePrograms,
        listener: Callable[[str, str, dict[str, Any]], None],
        *,
        place: Place = Child.start,
        shown: set[str] | None = None,
    ) -> None:
        self._site = site
        self._listener = listener
        self._place = place
        self.names = list(site.by_name())
        self._is_coordinator = site.file.worker is None
        self.supervisor = Supervisor(
            self._start,
            range(len(self.names)),
            restarts=0,
            emit=self._on_event,
            shown=shown,
            on_end=self._on_end,
        )
        self._started_with: dict[int, str] = {}  # by process: the fingerprint of the run's settings
        self._overrides: set[str] = set()  # that were printed
        self.wanted = site.file
        self._former: SiteFile | None = None  # the coordinator's file before its last restart
        self.outcome: Outcome | None = None
        self._missed_end: Outcome | None = None  # which the main process was not there to see
        self._failure: BaseException | None = None  # the first
        self._held: dict[int, str] = {}  # by process: an error that this command may end with
        self._changed = asyncio.Event()  # set with all that `_until` waits for
        self._has_begun = asyncio.Event()  # the main process was started
        self._loads = asyncio.Event()  # the worker has died or was started, and has yet to join
        self._before: Status | None = None  # the status at that start
        self._recipe: ProgramFingerprint | None = None  # a program records its own as it joins
        self._shares_merging = False  # it has a syncer, whose fragments others can take over
        self._is_interrupted = self._is_ending = self._syncer_has_ended = False

    async def run(self) -> Outcome:
        """Return the main process's outcome at the run's end, perhaps one of `FAILED_ENDS`.

        Raises `ConfigError` if a process is refused, `GivenUp` or another `RunFailed` if one fails,
        `LaterRun`, and `Interrupted`. A cancellation kills the processes.
        """
        earlier, began_s = read_run_end(self._program(MAIN).outcome), time.time()
        self._running = asyncio.create_task(self.supervisor.run())
        self._running.add_done_callback(lambda _: self._changed.set())
        tasks = [self._running]
        for watch in self._watch_loading, self._watch_run:
            tasks.append(asyncio.create_task(watch()))
            tasks[-1].add_done_callback(self._end_with_error_of)
        try:
            await self._supervise()
            if self._running.done():
                self._running.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        record_outputs(self._site.options.words, self._program(MAIN).outcome, began_s)
        end = earlier if isinstance(self._failure, ProgramChanged) else self._missed_end
        if end:  # for the next start, and for `status`
            path = self._program(MAIN).outcome
            clear_outcome(path)
            report_outcome(*end, to=path)
        if self._missed_end is not None:
            return self._missed_end
        if self._is_coordinator and self.outcome and self.outcome.ending in FAILED_ENDS:
            return self.outcome  # such a run has results too
        if self._failure and not (self._is_interrupted and isinstance(self._failure, LaterRun)):
            raise self._failure
        if self.outcome is None or self.outcome.ending == "stopped":
            raise Interrupted(f"{self._site.file.name} was stopped")
        return self.outcome

    async def _supervise(self) -> None:
        supervisor = self.supervisor
        await self._until(lambda: self._is_interrupted or self._failure or self.outcome)
        if self._site.has_spread_syncer and self._missed_end is None:
            await self._keep_syncer()
        supervisor.stop_restarting()
        self._is_ending = True
        if self.outcome is not None and supervisor.alive:
            is_needed = self.outcome.ending in ("finished", *FAILED_ENDS) and not self._missed_end
            if is_needed and not self._is_coordinator:
                notify(
                    "waits_for_syncer",
                    "this site's worker has finished; its syncer ends with the run",
                    severity="info",
                )
            timeout_s = math.inf if is_needed else await self._linger_s()
            await self._until(lambda: self._is_interrupted or not supervisor.alive, timeout_s)
        syncers = set(supervisor.workers) - {MAIN}
        if isinstance(self._failure, CoordinatorReplaced):
            # Their last upload would replace their successors'.
            supervisor.end(syncers, at_once=True)
        # A worker needs its syncer until it has saved, and syncers take leave of the coordinator.
        for group in (syncers, {MAIN}) if self._is_coordinator else ({MAIN}, syncers):
            await self._end(group)

    async def _linger_s(self) -> float:
        """Return how long syncers get to end by themselves, after the main process was stopped."""
        if not self._shares_merging or self._is_interrupted or self._missed_end:
            return LINGER_S
        with suppress(RunFailed, LaterRun):
            status = await self._status_if_there()
            if status and status.prepared and status.prepared.stop:
                own = {status.num_workers + index for index in self._site.file.syncers}
                if any(row.alive for row in status.workers if row.worker in own):
                    return math.inf  # other sites may be in their last round
        return LINGER_S

    async def _keep_syncer(self) -> None:
        """Supervise a spread syncer until the run ends; warn if this command has to end sooner."""

        def is_over() -> object:
            return self._is_interrupted or self._failure or self._syncer_has_ended

        ending = self.outcome and self.outcome.ending
        if ending == "late" and not await self._continues():
            return
        if not is_over():
            text = "this site's worker has ended; its syncer stays while other sites train"
            notify("waits_for_syncer", text, severity="info")
            await self._until(is_over)
        if not self._syncer_has_ended and (self._is_interrupted or ending not in FAILED_ENDS):
            notify(
                "syncer_leaves",
                f"without this site's syncer a part of the model is not merged. If the run goes "
                f"on, start {self._site.path.name} again on any machine, if need be with "
                f"--only-syncer",
            )

    async def _end(self, group: set[int]) -> None:
        supervisor = self.supervisor
        supervisor.end(group)
        grace_s = math.inf if self._is_interrupted else GRACE_S
        await self._until(lambda: group.isdisjoint(supervisor.alive), grace_s)
        for late in group.intersection(supervisor.alive):
            notify(
                "process_killed",
                f"{self.names[late]} is killed, as it has not ended in {GRACE_S:g} s",
            )
            supervisor.end([late], at_once=True)

    async def _until(self, is_so: Callable[[], object], timeout_s: float = math.inf) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s if timeout_s < math.inf else None):
                while not (is_so() or self._running.done()):
                    self._changed.clear()
                    await self._changed.wait()

    async def _stay_unstarted(self, number: int) -> None:
        """Note that a process is not needed any more, and wait for the session's end."""
        self._syncer_has_ended |= number != MAIN
        self._changed.set()
        await asyncio.wait([self._running])

    def interrupt(self) -> None:
        """Have the processes save and end, however long that takes."""
        self._is_interrupted = True
        self._changed.set()
        self.supervisor.stop_restarting()

    # -------------------------------------------------------------------------------- the processes

    def _program(self, number: int) -> Program:
        return self._site.by_name()[self.names[number]]

    async def _start(self, number: int, emit: EventSink) -> StartedProcess:
        """Start a process once the coordinator answers: no model is loaded for a refusal."""
        site, prepared = self._site, None
        if number != MAIN:
            await self._has_begun.wait()
        if not self._is_coordinator:
            status = await self._status_unless_ended(number)
            prepared = status.prepared
            if len(self.names) > 1 and not self._has_begun.is_set():
                async with self._client() as client:
                    run = await client.settings()
                self._shares_merging = run.sharing_syncers > 0
                is_spread = (run.method or {}).get("syncers_at") == "sites"
                site.has_spread_syncer = is_spread and not self._shares_merging
            is_worker = number == MAIN and not site.options.only_syncer
            if is_worker and not (prepared and prepared.stop):
                self._before = status
                self._loads.set()
        elif number != MAIN:
            await self._await_own_coordinator()
            prepared = prepared_of(site.file)
        if prepared is not None:
            if prepared.stop and number in self._started_with:  # it came between two attempts
                self.outcome = self.outcome or (Outcome("stopped") if number == MAIN else None)
                await self._stay_unstarted(number)
            self._started_with[number] = prepared.fingerprint
            site.file = following(site.file, prepared)
        self._tell_overrides(prepared.changes if prepared else ())
        given = site.options.restarts
        self.supervisor.restarts = site.file.restarts if given is None else given
        site.mark_folder()
        if number == MAIN and site.options.recipe:
            self._recipe = site.fingerprint(site.options.work, site.directory)
        child = await self._place(self._program(number), partial(emit, number))
        self._has_begun.set()
        return child

    def _tell_overrides(self, of_run: tuple[str, ...]) -> None:
        """Print the changes to the recipe that are new, and those of the run that are not taken."""
        own = self._site.file.changes or ()
        for change in sorted({*own, *of_run} - self._overrides):
            if change in own:
                text = f"`gossamer prepare` overrides the recipe: {printable(change)}"
                notify("setting_overridden", text, severity="info")
            elif not change.startswith("run.track"):  # the coordinator feeds the trackers
                notify(
                    "setting_unused",
                    f"a site takes {printable(change)} only from its own file; copy the new "
                    f"{self._site.path.name} here, and repeat this command",
                )
        self._overrides = {*own, *of_run}

    async def _on_end(self, number: int, child: StartedProcess, code: int) -> bool:
        """Return whether a process is started again at once; else note what its end means."""
        self._changed.set()  # it is no longer alive
        outcome, was_asked = child.outcome, self._is_interrupted or self._is_ending
        if was_asked and code == REFUSED:  # of a shell or a parser that the signal has interrupted
            outcome = None
        if outcome is None or was_asked or not await self._restarts(number, outcome):
            self._judge(number, child, code, outcome)
            return False
        self._held.pop(number, None)
        notify("site_starts", f"starting {self.names[number]} again", severity="info")
        return True

    async def _restarts(self, number: int, outcome: Outcome) -> bool:
        """Return whether a process has ended for a rollback or a change of settings."""
        site, is_refused = self._site, outcome.ending == "refused"
        if self._is_coordinator and number == MAIN:
            if outcome.reason == "restart":
                self._former = site.file if site.file != self.wanted else None
                site.file = self.wanted
            elif is_refused and self._former is not None and outcome.reason != "replaced":
                notify(
                    "setting_unused",
                    f"the run keeps its former settings; correct those in {self._site.path} with "
                    f"`gossamer prepare`: {outcome.message}",
                )
                site.file = self.wanted = self._former
                self._former = None
                return True
        elif is_refused and number in self._started_with:  # they may have changed while it loaded
            status = await self._status_if_there()
            prepared = status.prepared if status else None
            return prepared is not None and prepared.fingerprint != self._started_with[number]
        elif outcome.ending == "finished" and outcome.reason == "restart":
            return (await self._status()).phase != "ended"
        return outcome.reason == "restart"

    def _judge(
        self, number: int, child: StartedProcess, code: int, outcome: Outcome | None
    ) -> None:
        """Note what the end of a process means for the site, and prevent a useless restart."""
        name, was_asked = self.names[number], self._is_interrupted or self._is_ending
        if outcome is not None or was_asked:
            self.supervisor.release(number)
            self._syncer_has_ended |= number != MAIN
        if number == MAIN and outcome is not None and outcome.ending != "refused":
            self.outcome = outcome
            if self._recipe and outcome.ending == "finished":
                record_program(self._recipe, self._program(MAIN).outcome)
        failure: Exception | None = None
        match outcome:
            case Outcome("refused", message):
                failure = outcome._replace(message=f"{name}: {message}").error()
            case Outcome("spoilt" | "undelivered" | "stranded" | "full" | "no_state"):
                failure = outcome.error()
            case Outcome("finished", message, reason) if code and not was_asked:
                how = f"then failed ({describe_exit(code)}): {child.last_words()}"
                if reason == "refused_later":
                    how = f"was then refused: {message}"
                failure = RunFailed(f"{name} has finished the run, and {how}")
            case None if code == 0 and not was_asked:
                advice = "it must call `gm.join` without an address, and train to the end"
                advice = NOT_ATTACHED if self._site.options.attach else advice
                failure = RunFailed(f"the program of {name} has ended before the run; {advice}")
        self._failure = self._failure or failure
        self._changed.set()
        late = outcome.message if outcome and outcome.ending == "late" else ""
        held = self._held.pop(number, "")
        if held.removeprefix("error: ") not in str(self._failure or late):
            self._show(number, held)

    def _show(self, number: int, line: str) -> None:
        self._listener(self.names[number], "says", {"line": line, "is_traceback": False})

    def _on_event(self, number: int, kind: str, fields: dict[str, Any]) -> None:
        name = self.names[number]
        if kind == "says":
            if number in self._held:
                self._show(number, self._held.pop(number))
            is_program = number == MAIN and self._site.options.words  # it may run on after an error
            if fields["line"].startswith("error: ") and not is_program:
                self._held[number] = fields["line"]
                return
        self._listener(name, kind, fields)
        if kind == "died" and number == MAIN and not self._is_coordinator:
            self._before = None
            self._loads.set()
        elif kind == "given_up" and self._failure is None:
            line = DEATH_LINES[kind].format(**fields)
            self._failure = GivenUp(f"{name} {line}; see {self._program(number).log}")
            self._changed.set()

    # ------------------------------------------------------------------------------ the coordinator

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[Client]:
        site = self._site
        credentials, proxy = site.credentials(), site.options.proxy
        client = Client(site.coordinator, credentials=credentials, proxy=proxy)
        try:
            with explaining_refusal(self._site.path, site.coordinator):
                yield client
        finally:
            await client.close()

    async def _status(self, gives_up_s: float | None = None) -> Status:
        """Wait for the coordinator, and through its restart.

        Raises `ConfigError`, `RunFailed` or `LaterRun`.
        """
        while True:
            async with self._client() as client, asyncio.timeout(gives_up_s):
                status = await client.status()
            if status.prepared and status.prepared.stamp > self._site.stamp:
                raise LaterRun(status.prepared.stamp)
            if status.prepared is None or status.prepared.stop != "restart":
                return status
            await asyncio.sleep(LOOK_S)

    async def _status_if_there(self) -> Status | None:
        try:
            return await self._status(ASK_S)
        except TimeoutError, ConfigError:  # another run may have the address by now
            return None

    async def _status_unless_ended(self, number: int) -> Status:
        """Wait for the status with which a process starts; for ever if the run has ended."""
        for looks in count():
            status = await self._status_if_there()
            end = await self._run_end(status, looks)
            if end is None or end.ending != "refused":
                break
        if end:
            if number == MAIN:
                self.outcome = self._missed_end = end
            await self._stay_unstarted(number)
        return status or await self._status()

    async def _run_end(self, status: Status | None, looks: int = NEW_RUN_LOOKS) -> Outcome | None:
        """Return this site's outcome if the run has ended; without a `status`, by its files."""
        earlier = read_run_end(self._program(MAIN).outcome)
        if status is None:
            return await asyncio.to_thread(recorded_outcome, self._site, earlier, looks)
        if status.phase != "ended":
            return None
        await asyncio.to_thread(check_unchanged, self._site)
        return earlier if earlier and not status.failure else late_outcome(status.failure)

    def _end_with_error_of(self, watch: asyncio.Task[None]) -> None:
        """End this session if a watch raises, as for a later run or another program's."""
        if not watch.cancelled() and (error := watch.exception()):
            self._failure = self._failure or error
            self._changed.set()

    async def _watch_run(self) -> None:
        """Look for a later run whenever a process that trains meets another coordinator."""
        paths = [program.outcome for program in self._site.by_name().values()]
        while not self._is_coordinator:
            await asyncio.sleep(LOOK_S / 2)
            if any(map(has_met_other_run, paths)):
                with suppress(RunFailed):  # the worker reports a coordinator that it cannot reach
                    await self._status_if_there()

    async def _watch_loading(self) -> None:
        """End a worker that has not joined when it is stopped or drained, or the run ends."""
        worker, now = self._site.file.worker, asyncio.get_running_loop().time
        began_s = now()
        while await self._loads.wait():
            await asyncio.sleep(LOOK_S)  # a stopped coordinator answers only for a moment
            before, status = self._before, None
            with suppress(RunFailed):  # the worker reports a coordinator that it cannot reach
                status = await self._status_if_there()
            rows = [row for row in (status.workers if status else ()) if row.worker == worker]
            takes_part = before and any(row.alive or row.phase == "finished" for row in rows)
            # A program that has seen the end itself may still be evaluating or saving.
            if not (takes_part or self.outcome or read_run_end(self._program(MAIN).outcome)):
                self._missed_end = await self._run_end(status) or self._missed_end
            is_stopped = False
            if before and status:
                old = {row.incarnation for row in before.workers if row.worker == worker}
                has_joined = any(row.incarnation not in {0, *old} for row in rows)
                is_drained = any(
                    event.fields.get("is_drained")
                    for event in status.events
                    if event.fields.get("worker") == worker and event.age_s < now() - began_s
                )
                is_told = has_joined or any(row.alive for row in rows)
                stops = status.prepared is not None and bool(status.prepared.stop)
                is_stopped = is_drained or (stops and not is_told)
                if has_joined and before is self._before:
                    self._loads.clear()
            if (is_stopped or self._missed_end) and self.outcome is None:
                self.outcome, self._is_ending = self._missed_end or Outcome("stopped"), True
                self.supervisor.stop_restarting()
                self.supervisor.end([MAIN])
                self._changed.set()
                return

    async def _continues(self) -> bool:
        """Return whether the coordinator answers, and its run has rounds to train."""
        status = await self._status_if_there()
        return status is not None and status.phase != "ended"

    async def _await_own_coordinator(self) -> None:
        """Wait until a syncer is needed; for ever if the coordinator's run has ended before."""
        address = self._site.coordinator
        while await dial(address, ASK_S) != "accepted" or not await self._continues():
            await asyncio.wait([self._running], timeout=_DIAL_EVERY_S)

    async def ask_for_restart(self) -> None:
        """Have the run save and restart, unless it is stopping already."""
        with suppress(TimeoutError):  # the next look asks again
            async with self._client() as client, asyncio.timeout(ASK_S):
                running = (await client.status()).prepared
                wanted = prepared_of(self.wanted).model_dump(exclude_unset=True)
                if running and not running.stop and running != running.model_copy(update=wanted):
                    await client.drain(None, restarts=True)
