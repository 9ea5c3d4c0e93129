"""The supervision of one site's processes, or of the coordinator's: `gossamer start`.

The *main* process is the worker or the coordinator; the others are syncers. A process is restarted
unless it has left an outcome (`cluster.outcome`), or has ended with exit code 0 or 2.
"""

from __future__ import annotations

import asyncio
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.net.addresses import dial
from gossamer.cluster.net.revocations import REVOKED_FILE
from gossamer.cluster.outcome import Outcome, clear_outcome, read_outcome
from gossamer.errors import ConfigError, Interrupted, RunFailed
from gossamer.launch.programs import NOT_ATTACHED
from gossamer.launch.reaper import REFUSED
from gossamer.launch.site_file import explaining_refusal, read_site_file
from gossamer.launch.site_programs import SiteOptions, SitePrograms
from gossamer.launch.supervisor import DEATH_LINES, Child, EventSink, Supervisor, describe_exit
from gossamer.membership.protocol import Status
from gossamer.notices import notify
from gossamer.printing import printable
from gossamer.utils.checkpoint_folders import FolderLock
from gossamer.utils.files import write_atomically
from gossamer.utils.signals import signals_call

MAIN = 0
POLL_S = 0.1
ASK_S = 20.0  # for which a finished site asks; a coordinator that starts with it needs about half
LINGER_S = 10.0  # in which syncers end by themselves after `gossamer stop`; not after a drain
GRACE_S = 120.0  # for saving, unless a user or a scheduler has asked, who can cut it short
_CONTINUES = "the same command continues the run"
_SPOILT = "the run has ended, but its result is spoilt"
_RUN_NAME = "prepared-run.txt"  # in --out


def start_site(path: Path, options: SiteOptions) -> tuple[SitePrograms, Outcome]:
    """Run a site file's processes until the run has finished.

    Raises `ConfigError` if one is refused, `RunFailed` if one keeps failing, and `Interrupted`.
    """
    site = SitePrograms(path, read_site_file(path), options)
    with _claimed(site), site.file.unpacked(site.certificates):
        return site, asyncio.run(SiteSession(path, site).run())


@contextmanager
def _claimed(site: SitePrograms) -> Iterator[None]:
    """Keep other commands and other runs from this site's folder. Raises `ConfigError`."""
    mark = site.folder / _RUN_NAME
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


class _WatchedChild:
    """A `StartedProcess` whose end is judged before the supervisor sees it."""

    def __init__(self, child: Child, judge: Callable[[Child, int], None]) -> None:
        self._child = child
        self._judge = judge
        self.host = child.host
        self.stop, self.kill, self.last_words = child.stop, child.kill, child.last_words

    async def wait(self) -> int:
        code = await self._child.wait()
        self._judge(self._child, code)
        return code


class SiteSession:
    """Runs the processes of the site file at `path`, and shows their output."""

    def __init__(self, path: Path, site: SitePrograms) -> None:
        self._path = path
        self._site = site
        programs = site.by_name()
        self._names, self._programs = list(programs), list(programs.values())
        self._is_coordinator = site.file.worker is None
        restarts = site.file.restarts if site.options.restarts is None else site.options.restarts
        self._supervisor = Supervisor(
            self._start, range(len(programs)), restarts=restarts, emit=self._on_event
        )
        self._outcome: Outcome | None = None  # of the main process
        self._failure: Exception | None = None  # the first
        self._held: dict[int, str] = {}  # by process: an error that this command may end with
        self._has_begun = asyncio.Event()  # the main process was started
        self._is_interrupted = self._is_ending = False

    async def run(self) -> Outcome:
        """Return the main process's outcome, "finished" or "late"; raises as `start_site` does."""
        if earlier := await self._earlier_end():
            return earlier
        notify(
            "site_starts",
            f"starting {', '.join(self._names)}; files: {self._site.folder}",
            severity="info",
        )
        for change in self._site.file.changes or ():
            text = f"{self._path} overrides the recipe: {printable(change)}"
            notify("setting_overridden", text, severity="info")
        self._running = asyncio.create_task(self._supervisor.run())
        tasks = [self._running, asyncio.create_task(self._pass_revocations_on())]
        try:
            # Schedulers repeat their signal, which must not cut the saving short.
            with signals_call(self._interrupt, aborts=os.isatty(0)):
                await self._supervise()
            if self._running.done():
                self._running.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        if self._failure is not None:
            raise self._failure
        if self._outcome is None or self._outcome.ending == "stopped":
            raise Interrupted(f"{self._site.file.name} was stopped; {_CONTINUES}")
        return self._outcome

    async def _earlier_end(self) -> Outcome | None:
        """Return how this site's run has ended, unless it has more rounds. Raises `RunFailed`."""
        earlier = None if self._is_coordinator else self._outcome_of(MAIN)
        if earlier is None or earlier.ending in ("stopped", "refused"):
            return None
        notify(
            "waits_for_coordinator",
            f"the run has ended before; asking its coordinator for up to {ASK_S:g} s",
            severity="info",
        )
        if continues := await self._continues():
            return None
        if continues is None:
            notify(
                "coordinator_away",
                f"this run's coordinator does not answer at {self._site.coordinator}, so "
                f"this site could not check for a rollback or added rounds, and trains nothing. "
                f"After either its model is outdated: start the coordinator, then this site again",
            )
        if earlier.ending == "spoilt":
            raise RunFailed(f"{_SPOILT}: {earlier.message}")
        return earlier

    async def _supervise(self) -> None:
        supervisor = self._supervisor
        await self._until(lambda: self._is_interrupted or self._failure or self._outcome)
        supervisor.stop_restarting()
        self._is_ending = True
        if self._outcome is not None and supervisor.alive:
            is_needed = self._outcome.ending in ("finished", "spoilt")
            if is_needed and not self._is_coordinator:
                notify(
                    "waits_for_syncer",
                    "this site's worker has finished; its syncer ends with the run",
                    severity="info",
                )
            timeout_s = math.inf if is_needed else LINGER_S
            await self._until(lambda: self._is_interrupted or not supervisor.alive, timeout_s)
        syncers = set(supervisor.workers) - {MAIN}
        # A worker needs its syncer until it has saved, and syncers take leave of the coordinator.
        for group in (syncers, {MAIN}) if self._is_coordinator else ({MAIN}, syncers):
            await self._end(group)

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
        loop = asyncio.get_running_loop()
        due_s = loop.time() + timeout_s
        while not (is_so() or self._running.done() or loop.time() >= due_s):
            await asyncio.wait([self._running], timeout=POLL_S)

    def _interrupt(self) -> None:
        if not self._is_interrupted:
            self._is_interrupted = True
            self._supervisor.stop_restarting()
            again = " (again: at once)" if os.isatty(0) else ""
            notify(
                "stopping",
                f"stopping; waiting for the processes to save and end{again}",
                severity="info",
            )

    # -------------------------------------------------------------------------------- the processes

    async def _start(self, number: int, emit: EventSink) -> _WatchedChild:
        """Start a process once the coordinator answers: no model is loaded for a refusal."""
        if number != MAIN:
            await self._has_begun.wait()
            if self._is_coordinator:
                await self._await_own_coordinator()
        elif not self._is_coordinator:
            await self._status()
        with suppress(OSError):  # a full disk, on which the mark of an earlier start stays
            write_atomically(self._site.folder / _RUN_NAME, f"{self._site.file.run}\n")
        program = self._programs[number]
        assert program.outcome is not None
        clear_outcome(program.outcome)
        child = await Child.start(program, partial(emit, number))
        self._has_begun.set()
        return _WatchedChild(child, partial(self._judge, number))

    def _outcome_of(self, number: int) -> Outcome | None:
        path = self._programs[number].outcome
        return None if path is None else read_outcome(path)

    def _judge(self, number: int, child: Child, code: int) -> None:
        """Note what the end of a process means for the site, and prevent a useless restart."""
        name, outcome = self._names[number], self._outcome_of(number)
        was_asked = self._is_interrupted or self._is_ending
        if outcome is None and code == REFUSED and not was_asked:
            outcome = Outcome("refused", child.last_words().removeprefix("error: "))
        if outcome is not None or was_asked:
            self._supervisor.release(number)
        if number == MAIN and outcome is not None and outcome.ending != "refused":
            self._outcome = outcome
        failure: Exception | None = None
        match outcome:
            case Outcome("refused", message):
                failure = ConfigError(f"{name}: {message}")
            case Outcome("spoilt", message):
                failure = RunFailed(f"{_SPOILT}: {message}")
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
        late = self._outcome.message if self._outcome and self._outcome.ending == "late" else ""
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
        elif kind == "given_up" and self._failure is None:
            line = DEATH_LINES[kind].format(**fields)
            log = self._programs[number].log
            self._failure = RunFailed(f"{name} {line}; see {log}; {_CONTINUES}")

    # ------------------------------------------------------------------------------ the coordinator

    async def _status(self, gives_up_s: float | None = None) -> Status:
        """Wait for the coordinator. Raises `ConfigError` for a refusal, and `RunFailed`."""
        site = self._site
        client = Client(
            site.coordinator,
            credentials=site.file.credentials(),
            proxy=site.options.proxy,
            gives_up_s=gives_up_s,
        )
        try:
            with explaining_refusal(self._path, site.coordinator):
                return await client.status()
        finally:
            await client.close()

    async def _continues(self) -> bool | None:
        """Return whether the run has rounds to train; None if its coordinator does not answer."""
        try:
            async with asyncio.timeout(ASK_S):
                return (await self._status(ASK_S)).phase != "ended"
        except (TimeoutError, ConfigError):  # another run may have the address by now
            return None

    async def _await_own_coordinator(self) -> None:
        """Wait until a syncer is needed; for ever if the coordinator's run has ended before."""
        address = self._site.coordinator
        while await dial(address, ASK_S) != "accepted" or not await self._continues():
            await asyncio.wait([self._running], timeout=2 * POLL_S)

    async def _pass_revocations_on(self) -> None:
        """Give a running coordinator the revocations in a new version of its file."""
        known, trouble = self._site.file.certificates.get(REVOKED_FILE), ""
        while self._is_coordinator:
            await asyncio.sleep(1.0)
            try:
                file = read_site_file(self._path, may_be_expired=True)
                if (listed := file.certificates.get(REVOKED_FILE)) and listed != known:
                    write_atomically(self._site.certificates / REVOKED_FILE, listed)
                    known = listed
            except (ConfigError, OSError) as error:  # perhaps only while it is being copied
                if str(error) != trouble:
                    trouble = str(error)
                    notify(
                        "revocations_unreadable",
                        f"the run continues, but sees no new revocation: {error}",
                    )
