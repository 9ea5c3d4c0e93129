"""The supervision of one site's processes, or of the coordinator's: `gossamer start`.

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
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.net.addresses import dial
from gossamer.cluster.net.validity import REVOKED_FILE
from gossamer.cluster.outcome import (
    FAILED_ENDS,
    Outcome,
    clear_outcome,
    has_met_other_run,
    read_run_end,
    report_outcome,
    resuming_command,
)
from gossamer.cluster.program_fingerprint import JOB_IDS, record_outputs, record_program
from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.checkpoint_folders import FolderLock, complete, is_locked
from gossamer.core.files.run_files import worker_folder
from gossamer.core.process.signals import signals_call
from gossamer.errors import ConfigError, CoordinatorReplaced, Interrupted, ProgramChanged, RunFailed
from gossamer.launch.finished_run import (
    NEW_RUN_LOOKS,
    at_url,
    check_unchanged,
    late_outcome,
    recorded_outcome,
)
from gossamer.launch.later_runs import RUN_NAME, LaterRun, latest, run_name, stamp_after
from gossamer.launch.places import Tenant
from gossamer.launch.programs import NOT_ATTACHED, SiteProgram
from gossamer.launch.reaper import REFUSED
from gossamer.launch.site_file import (
    STORE_FILE,
    SiteFile,
    explaining_refusal,
    note_start,
    read_site_file,
)
from gossamer.launch.site_programs import SiteOptions, SitePrograms, following, prepared_of
from gossamer.launch.supervisor import (
    DEATH_LINES,
    Child,
    EventSink,
    StartedProcess,
    Supervisor,
    describe_exit,
)
from gossamer.notices import details_to, notify
from gossamer.printing import printable
from gossamer.runtime.membership.protocol import ProgramFingerprint, Status

MAIN = 0
LOOK_S = 1.0  # between two looks at the coordinator's file, or at a coordinator that restarts
_DIAL_EVERY_S = 0.2
ASK_S = 20.0  # until files may tell a run's end; a coordinator needs about half of it to start
LINGER_S = 10.0  # in which syncers end by themselves after `gossamer stop`; not after a drain
GRACE_S = 120.0  # for saving, unless a user or a scheduler has asked, who can cut it short
_CONTINUES = f"{resuming_command()} continues the run"
_JOB = "new-run.txt"  # in a later run's folder and bucket: the job whose --new-run is under way


def start_site(path: Path, options: SiteOptions) -> tuple[SitePrograms, Outcome]:
    """Run a site file's processes until the run has ended, perhaps with one of `FAILED_ENDS`.

    Raises `ConfigError` if one is refused, `RunFailed` if one keeps failing, and `Interrupted`.
    """
    file = read_site_file(path)
    if file.places and options.only_syncer:
        raise ConfigError(
            f"--only-syncer needs a site-N.json; with {path}, the machine that takes a free place "
            f"also starts its syncer"
        )
    stamp, outcome = "", None
    while outcome is None:
        try:
            if file.places:
                tenant = Tenant(path, file, options, stamp)
                outcome = asyncio.run(tenant.run(partial(_run_site, path)))
                site = tenant.site
            else:
                site = SitePrograms(path, file, options, stamp)
                site = _run_to_coordinate(path, site) if file.worker is None else site
                outcome = asyncio.run(_run_site(path, site))
        except LaterRun as later:
            stamp = later.stamp
            notify("new_run", f"joining the new run {run_name(file.run, stamp)}", severity="info")
    return site, outcome


def _run_to_coordinate(path: Path, site: SitePrograms) -> SitePrograms:
    """Return the latest run, or with --new-run another, unless a scheduler repeats that command."""
    file, options, job = site.file, site.options, b""
    try:
        if site.root_bucket:
            stamp = latest(at_url(site.root_bucket, UrlStore.names))
            site = SitePrograms(path, file, options, stamp)
        if site.bucket and options.new_run:
            job = at_url(site.bucket, lambda url: url.read(_JOB) if _JOB in url.names() else b"")
    except RunFailed:
        if not (site.folder / STORE_FILE).exists():  # else the coordinator warns, and continues
            raise
    if not options.new_run or is_locked(site.own_folder):  # `_claimed` refuses the latter
        return site
    if file.settings and (recipe := options.recipe or file.settings.recipe):
        from gossamer.launch.preparation import check_syncers  # only here, as it imports PyTorch

        check_syncers(file, Path(recipe), [*file.settings.changes, *options.changes])
    with suppress(OSError):
        job = (site.folder / _JOB).read_bytes()
    if job != _this_job() or os.isatty(0):
        return SitePrograms(path, file, options, stamp_after(site.stamp))
    notify(
        "new_run_resumes",
        f"--new-run: continuing {site.name}, which this command began before it was killed. For "
        f"another run, end this one with `gossamer stop`, and repeat the command",
    )
    site.repeats_new_run = True
    return site


def _this_job() -> bytes:
    return " ".join(["job", *filter(None, map(os.environ.get, JOB_IDS))]).encode()


def _note_job(site: SitePrograms, job: bytes) -> None:
    """Record the job that continues a later run if it repeats --new-run; empty: none does."""
    if site.stamp and site.file.worker is None:
        try:
            write_atomically(site.folder / _JOB, job)
            if site.bucket:
                at_url(site.bucket, lambda url: url.write(_JOB, job))
        except (OSError, RunFailed) as error:
            notify("job_not_noted", f"cannot write {_JOB}; restart without --new-run: {error}")


async def _run_site(path: Path, site: SitePrograms) -> Outcome:
    log = None if site.options.verbose else site.own_folder / "start.log"
    with _claimed(site), site.file.unpacked(site.certificates), details_to(log):
        return await SiteSession(path, site).run()


@contextmanager
def _claimed(site: SitePrograms) -> Iterator[None]:
    """Keep other commands and other runs from this site's folder. Raises `ConfigError`."""
    mark = site.folder / RUN_NAME
    if mark.is_file() and (other := mark.read_text("utf-8").strip()) not in ("", site.file.run):
        raise ConfigError(
            f"--out {site.folder} belongs to the run {other}, and this file to {site.file.run}; "
            f"give another --out. To continue that run with these certificates, remove {mark}"
        )
    try:
        site.own_folder.mkdir(parents=True, exist_ok=True)
        lock = FolderLock(site.own_folder)
    except ConfigError:
        raise ConfigError(
            f"{site.file.name} is running already, in {site.folder}; end that `gossamer start` "
            f"first, or give another site's file, or --node-rank on a further node"
        ) from None
    except OSError as error:
        raise ConfigError(f"--out {site.folder}: cannot write there: {error.strerror}") from None
    try:
        yield
    finally:
        lock.release()


class SiteSession:
    """Runs the processes of the site file at `path`, and shows their output."""

    def __init__(self, path: Path, site: SitePrograms) -> None:
        self._path = path
        self._site = site
        programs = site.by_name()
        self._names = list(programs)
        self._is_coordinator = site.file.worker is None
        self._supervisor = Supervisor(
            self._start, range(len(programs)), restarts=0, emit=self._on_event, on_end=self._on_end
        )
        self._started_with: dict[int, str] = {}  # by process: the fingerprint of the run's settings
        self._overrides: set[str] = set()  # that were printed
        self._wanted = site.file  # the coordinator's file, with the settings of its next restart
        self._former: SiteFile | None = None  # and with those before its last one
        self._outcome: Outcome | None = None  # of the main process
        self._missed_end: Outcome | None = None  # which the main process was not there to see
        self._failure: Exception | None = None  # the first
        self._held: dict[int, str] = {}  # by process: an error that this command may end with
        self._changed = asyncio.Event()  # set with all that `_until` waits for
        self._has_begun = asyncio.Event()  # the main process was started
        self._loads = asyncio.Event()  # the worker has died or was started, and has yet to join
        self._before: Status | None = None  # the status at that start
        self._recipe: ProgramFingerprint | None = None  # a program records its own as it joins
        self._shares_merging = False  # it has a syncer, whose fragments others can take over
        self._is_by_user = False  # the interruption: Ctrl-C, and not a scheduler's SIGTERM
        self._is_interrupted = self._is_ending = self._syncer_has_ended = False

    async def run(self) -> Outcome:
        """Return the main process's outcome at the run's end; raises as `start_site` does."""
        note_start(self._path, self._site.file, self._site.folder)
        _note_job(self._site, _this_job() if self._site.options.new_run else b"")
        earlier, began_s = read_run_end(self._program(MAIN).outcome), time.time()
        notify(
            "site_starts",
            f"starting {', '.join(self._names)}; files: {self._site.folder}",
            severity="info",
        )
        self._running = asyncio.create_task(self._supervisor.run())
        self._running.add_done_callback(lambda _: self._changed.set())
        tasks = [self._running, asyncio.create_task(self._follow_file())]
        for watch in self._watch_loading, self._watch_run:
            tasks.append(asyncio.create_task(self._ending_with(watch)))
        try:
            # Schedulers repeat their signal, which must not cut the saving short.
            by_user = partial(self._interrupt, is_by_user=True)
            with signals_call(by_user, aborts=os.isatty(0), terminate=self._interrupt):
                await self._supervise()
            if self._running.done():
                self._running.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        record_outputs(self._site.options.words, self._program(MAIN).outcome, began_s)
        if self._outcome or self._is_by_user:
            _note_job(self._site, b"")
        end = earlier if isinstance(self._failure, ProgramChanged) else self._missed_end
        if end and (path := self._program(MAIN).outcome):  # for the next start, and for `status`
            clear_outcome(path)
            report_outcome(*end, to=path)
        if self._missed_end is not None:
            return self._missed_end
        if self._is_coordinator and self._outcome and self._outcome.ending in FAILED_ENDS:
            return self._outcome  # such a run has results too
        if self._failure and not (self._is_interrupted and isinstance(self._failure, LaterRun)):
            raise self._failure
        if self._outcome is None or self._outcome.ending == "stopped":
            then = _CONTINUES + " if you leave out --new-run" * self._site.options.new_run
            raise Interrupted(f"{self._site.file.name} was stopped{self._on_disk()}; {then}")
        return self._outcome

    def _on_disk(self) -> str:
        """Return a clause with the newest round that this site has saved."""
        if self._site.file.worker is None or self._site.options.only_syncer:
            return ""
        folder = worker_folder(self._site.folder, self._site.file.worker)
        saved = complete(folder)
        return f"; {f'round {max(saved)}' if saved else 'no round'} is on disk in {folder}"

    async def _supervise(self) -> None:
        supervisor = self._supervisor
        await self._until(lambda: self._is_interrupted or self._failure or self._outcome)
        if self._site.has_spread_syncer and self._missed_end is None:
            await self._keep_syncer()
        supervisor.stop_restarting()
        self._is_ending = True
        if self._outcome is not None and supervisor.alive:
            is_needed = self._outcome.ending in ("finished", *FAILED_ENDS) and not self._missed_end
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

        ending = self._outcome and self._outcome.ending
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
                f"on, start {self._path.name} again on any machine, if need be with --only-syncer",
            )

    async def _end(self, group: set[int]) -> None:
        supervisor = self._supervisor
        supervisor.end(group)
        grace_s = math.inf if self._is_interrupted else GRACE_S
        await self._until(lambda: group.isdisjoint(supervisor.alive), grace_s)
        for late in group.intersection(supervisor.alive):
            notify(
                "process_killed",
                f"{self._names[late]} is killed, as it has not ended in {GRACE_S:g} s",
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

    def _interrupt(self, *, is_by_user: bool = False) -> None:
        self._is_by_user |= is_by_user
        if not self._is_interrupted:
            self._is_interrupted = True
            self._changed.set()
            self._supervisor.stop_restarting()
            again = " (Ctrl-C again stops at once)" if os.isatty(0) else ""
            notify(
                "stopping",
                f"stopping; waiting for the processes to save and end{again}",
                severity="info",
            )

    # -------------------------------------------------------------------------------- the processes

    def _program(self, number: int) -> SiteProgram:
        return self._site.by_name()[self._names[number]]

    async def _start(self, number: int, emit: EventSink) -> Child:
        """Start a process once the coordinator answers: no model is loaded for a refusal."""
        site, prepared = self._site, None
        if number != MAIN:
            await self._has_begun.wait()
        if not self._is_coordinator:
            status = await self._status_unless_ended(number)
            prepared = status.prepared
            if len(self._names) > 1 and not self._has_begun.is_set():
                async with self._client() as client:
                    run = await client.settings()
                self._shares_merging = run.sharing_syncers > 0
                is_spread = (run.method or {}).get("syncers_at") == "sites"
                site.has_spread_syncer = is_spread and not self._shares_merging
            is_worker = number == MAIN and not site.options.only_syncer
            if is_worker and prepared is not None and not prepared.stop:
                self._before = status
                self._loads.set()
        elif number != MAIN:
            await self._await_own_coordinator()
            prepared = prepared_of(site.file)
        if prepared is not None:
            if prepared.stop and number in self._started_with:  # it came between two attempts
                self._outcome = self._outcome or (Outcome("stopped") if number == MAIN else None)
                await self._stay_unstarted(number)
            self._started_with[number] = prepared.fingerprint
            site.file = following(site.file, prepared)
        self._tell_overrides(prepared.changes if prepared else ())
        given = site.options.restarts
        self._supervisor.restarts = site.file.restarts if given is None else given
        with suppress(OSError):  # a full disk, on which the mark of an earlier start stays
            write_atomically(self._site.folder / RUN_NAME, f"{self._site.file.run}\n")
        if number == MAIN and site.options.recipe:
            self._recipe = site.fingerprint(site.options.work, Path.cwd())
        child = await Child.start(self._program(number), partial(emit, number))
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
                    f"{self._path.name} here, and repeat this command",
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
        notify("site_starts", f"starting {self._names[number]} again", severity="info")
        return True

    async def _restarts(self, number: int, outcome: Outcome) -> bool:
        """Return whether a process has ended for a rollback or a change of settings."""
        site, is_refused = self._site, outcome.ending == "refused"
        if self._is_coordinator and number == MAIN:
            if outcome.reason == "restart":
                self._former = site.file if site.file != self._wanted else None
                site.file = self._wanted
            elif is_refused and self._former is not None and outcome.reason != "replaced":
                notify(
                    "setting_unused",
                    f"the run keeps its former settings; correct those in {self._path} with "
                    f"`gossamer prepare`: {outcome.message}",
                )
                site.file = self._wanted = self._former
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
        name, was_asked = self._names[number], self._is_interrupted or self._is_ending
        if outcome is not None or was_asked:
            self._supervisor.release(number)
            self._syncer_has_ended |= number != MAIN
        if number == MAIN and outcome is not None and outcome.ending != "refused":
            self._outcome = outcome
            if self._recipe and outcome.ending == "finished":
                record_program(self._recipe, self._program(MAIN).outcome)
        failure: Exception | None = None
        match outcome:
            case Outcome("refused", message):
                failure = outcome._replace(message=f"{name}: {message}").error()
            case Outcome("spoilt" | "undelivered" | "stranded" | "full" | "no_state"):
                failure = outcome.error()
            case Outcome("finished") if code and not was_asked:
                failure = RunFailed(
                    f"{name} has finished the run and written its results, and then failed "
                    f"({describe_exit(code)}): {child.last_words()}"
                )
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
        with suppress(BrokenPipeError):  # the end of `| tee log` must not end a run
            sys.stdout.write(("" if number == MAIN else f"{self._names[number]} | ") + line + "\n")
            sys.stdout.flush()

    def _on_event(self, number: int, kind: str, fields: dict[str, Any]) -> None:
        name = self._names[number]
        if kind == "says":
            if number in self._held:
                self._show(number, self._held.pop(number))
            is_program = number == MAIN and self._site.options.words  # it may run on after an error
            if fields["line"].startswith("error: ") and not is_program:
                self._held[number] = fields["line"]
            else:
                self._show(number, fields["line"])
        elif kind == "died":
            notify("process_died", f"{name} {DEATH_LINES[kind].format(**fields)}")
            if number == MAIN and not self._is_coordinator:
                self._before = None
                self._loads.set()
        elif kind == "given_up" and self._failure is None:
            line = DEATH_LINES[kind].format(**fields)
            log = self._program(number).log
            self._failure = RunFailed(f"{name} {line}; see {log}; {_CONTINUES}")
            self._changed.set()

    # ------------------------------------------------------------------------------ the coordinator

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[Client]:
        site = self._site
        credentials, proxy = site.file.credentials(), site.options.proxy
        client = Client(site.coordinator, credentials=credentials, proxy=proxy)
        try:
            with explaining_refusal(self._path, site.coordinator):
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
                self._outcome = self._missed_end = end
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

    async def _ending_with(self, watch: Callable[[], Awaitable[None]]) -> None:
        """End this session if `watch` finds a later run, or a finished run of another program."""
        try:
            await watch()
        except (LaterRun, ConfigError) as error:
            self._failure = self._failure or error
            self._changed.set()

    async def _watch_run(self) -> None:
        """Look for a later run whenever a process that trains meets another coordinator."""
        paths = [program.outcome for program in self._site.by_name().values() if program.outcome]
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
            if not (takes_part or self._outcome or read_run_end(self._program(MAIN).outcome)):
                self._missed_end = await self._run_end(status) or self._missed_end
            is_stopped = False
            if before and status and status.prepared:
                old = {row.incarnation for row in before.workers if row.worker == worker}
                has_joined = any(row.incarnation not in {0, *old} for row in rows)
                is_drained = any(
                    event.fields.get("is_drained")
                    for event in status.events
                    if event.fields.get("worker") == worker and event.age_s < now() - began_s
                )
                is_told = has_joined or any(row.alive for row in rows)
                is_stopped = is_drained or bool(status.prepared.stop and not is_told)
                if has_joined and before is self._before:
                    self._loads.clear()
            if (is_stopped or self._missed_end) and self._outcome is None:
                self._outcome, self._is_ending = self._missed_end or Outcome("stopped"), True
                self._supervisor.stop_restarting()
                self._supervisor.end([MAIN])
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

    async def _ask_for_restart(self) -> None:
        """Have the run save and restart, unless it is stopping already."""
        with suppress(TimeoutError):  # the next look asks again
            async with self._client() as client, asyncio.timeout(ASK_S):
                running = (await client.status()).prepared
                wanted = prepared_of(self._wanted).model_dump(exclude_unset=True)
                if running and not running.stop and running != running.model_copy(update=wanted):
                    await client.drain(None, restarts=True)

    async def _follow_file(self) -> None:
        """Give a running coordinator the settings and revocations in a new version of its file."""
        known, trouble = self._site.file.certificates.get(REVOKED_FILE), ""
        seen = prepared_of(self._site.file)
        content: bytes | None = None
        while self._is_coordinator:
            await asyncio.sleep(LOOK_S)
            try:
                if (newest := self._path.read_bytes()) != content:  # checking it takes far longer
                    file, content = read_site_file(self._path, may_be_expired=True), newest
                if (listed := file.certificates.get(REVOKED_FILE)) and listed != known:
                    write_atomically(self._site.certificates / REVOKED_FILE, listed)
                    known = listed
                if file.run == self._site.file.run and prepared_of(file) != seen:
                    seen = prepared_of(file)
                    new = {key: getattr(file, key) for key in ("settings", "changes", "restarts")}
                    self._wanted = self._site.file.model_copy(update=new)
                    text = f"{self._path} has new settings; the run saves and restarts with them"
                    notify("setting_overridden", text, severity="info")
                if self._wanted != self._site.file:
                    await self._ask_for_restart()
            except (ConfigError, OSError) as error:  # perhaps only while it is being copied
                if str(error) != trouble:
                    trouble = str(error)
                    notify(
                        "revocations_unreadable",
                        f"training continues without new settings or revoked certificates: {error}",
                    )
