"""Starts the processes of `launch` and `start`, restarts those that die, and stops them.

A process has died unless it has an outcome (`Child.outcome`), or has ended with exit code 0.
It is not restarted after the same exception twice without a further round (see `tracebacks`).
"""

import asyncio
import contextlib
import json
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Literal, Protocol

from gossamer.cluster.full_device import MARK_NAME, MARK_VARIABLE
from gossamer.cluster.outcome import (
    Outcome,
    clear_outcome,
    read_outcome,
    reported_round,
)
from gossamer.core.debug_log import is_debug_line
from gossamer.events import Died, Started
from gossamer.launch.programs import Program
from gossamer.launch.rank_launchers import failed_rank
from gossamer.launch.reaper import REFUSED
from gossamer.launch.slurm import until_first_failure
from gossamer.launch.tracebacks import TracebackFilter, final_exception, lasting_exception
from gossamer.notices import notify

PAUSES_S = (1.0, 2.0, 4.0, 8.0, 16.0, 30.0)  # before the first, second, ... restart
HEALTHY_S = 600.0  # a process that has run so long has all restarts again
KILLED_S = 2.0  # time for a killed process to end
CHUNK_BYTES = 2**16
DEATH_LINES = {
    "died": "has died ({exit}): {last_words}; restarting in {pause_s:g} s ({restarts_left} "
    "restarts left)",
    "given_up": "has ended ({exit}) and is not restarted: {last_words}",
}
_IF_KILLED = " (if nobody killed the process, memory may have run out)"
_CURSOR_UP = b"\x1b[A"

EventSink = Callable[[int, str, dict[str, Any]], None]  # the process's number, kind, fields
Emit = Callable[[str, dict[str, Any]], None]  # kind, fields


class StartedProcess(Protocol):
    """One worker process."""

    outcome: Outcome | None
    """Its own account of its end, after `wait`."""

    @property
    def host(self) -> str:
        """Return a description of where the process runs."""

    async def wait(self) -> int:
        """Wait for the process, and return its exit code; negative: the signal that ended it."""

    def stop(self) -> None:
        """Ask the process to end after its current step."""

    def kill(self) -> None:
        """Kill the process."""

    def last_words(self) -> str:
        """Return why the process ended, usually its last line on stderr; empty if unknown."""


Starter = Callable[[int, EventSink], Awaitable[StartedProcess]]
"""Starts the process of a number, and sends its events to the sink."""
Place = Callable[[Program, Emit], Awaitable[StartedProcess]]
"""Starts a program somewhere, as `Child.start` does on this machine."""


@dataclass
class SupervisedWorker:
    """The supervisor's record of one worker."""

    state: Literal["starting", "alive", "pausing", "finished", "given up"] = "starting"
    restarts: int = 0  # in a row
    is_released: bool = False  # asked to end, so it is not restarted
    raised: tuple[str, int] = ("", 0)  # by its process: a lasting traceback, after this round


class Supervisor:
    """Runs one process for each worker, and restarts those that die, until all have finished.

    Args:
        starter: starts a process.
        workers: the numbers of the processes, syncers included.
        restarts: how often in a row a worker that has died is started again.
        emit: called with the workers' events, and with "started", "died" and "given_up".
        shown: the tracebacks that were passed on in full, if other supervisors share the console.
        on_end: gets each process that has ended, and its exit code. If it returns True, the
            process is started again at once, which does not count as a restart.
    """

    def __init__(
        self,
        starter: Starter,
        workers: Sequence[int],
        *,
        restarts: int,
        emit: EventSink,
        pauses_s: Sequence[float] = PAUSES_S,
        shown: set[str] | None = None,
        on_end: Callable[[int, StartedProcess, int], Awaitable[bool]] | None = None,
    ) -> None:
        self._on_end = on_end
        self._starter = starter
        self._emit = emit
        self.restarts = restarts
        self._pauses_s = pauses_s
        self.workers = {worker: SupervisedWorker() for worker in workers}
        self._processes: dict[int, StartedProcess] = {}
        self._stopping = asyncio.Event()
        self._shown = set() if shown is None else shown

    async def run(self) -> None:
        """Wait until each worker has finished or died too often; if cancelled, kill them all."""
        tasks = [asyncio.create_task(self._run_with_restarts(worker)) for worker in self.workers]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                task.result()
        finally:
            self._stopping.set()
            for process in self._processes.values():
                process.kill()
            await asyncio.wait(tasks, timeout=KILLED_S)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def stop_restarting(self) -> None:
        """Restart no more processes, as the run is over."""
        self._stopping.set()

    def release(self, worker: int) -> None:
        """Do not restart this worker when its process ends."""
        self.workers[worker].is_released = True

    @property
    def alive(self) -> list[int]:
        """Return the workers whose process runs."""
        return sorted(self._processes)

    def end(self, workers: Iterable[int], *, at_once: bool = False) -> None:
        """Ask these processes to end, or kill them, and do not restart them."""
        for worker in workers:
            self.release(worker)
            process = self._processes.get(worker)
            if process is None:
                continue
            if at_once:
                process.kill()
            else:
                process.stop()

    def _on_event(
        self, output: TracebackFilter, worker: int, kind: str, fields: dict[str, Any]
    ) -> None:
        if kind == "raised":
            self.workers[worker].raised = fields["traceback"], fields["round"]
        elif kind == "says":
            lines = output.lines_for(fields["line"])
            is_traceback = lines != [fields["line"]]
            for line in lines:
                self._emit(worker, kind, {"line": line, "is_traceback": is_traceback})
        else:
            self._emit(worker, kind, fields)

    def _has_ended_for_good(self, worker: int, outcome: Outcome | None, code: int) -> bool:
        """Note an end that no restart would cure, and return False for any other."""
        record = self.workers[worker]
        match outcome:
            case Outcome("refused"):
                record.state = "given up"
            case Outcome("full"):
                record.state = "given up"
                died = Died(exit=describe_exit(code), last_words="its disk is full")
                self._emit(worker, "given_up", dict(died))
            case None if code != 0 and not record.is_released:
                return False
            case _:
                record.state = "finished"
        return True

    async def _run_with_restarts(self, worker: int) -> None:
        loop = asyncio.get_running_loop()
        record = self.workers[worker]
        while not self._stopping.is_set():
            began_s = loop.time()
            former, reached = record.raised
            record.raised = ("", 0)
            output = TracebackFilter(self._shown)
            process = await self._starter(worker, partial(self._on_event, output))
            self._processes[worker] = process
            record.state = "alive"
            if self._stopping.is_set() or record.is_released:  # asked to end meanwhile
                process.stop()
            self._emit(
                worker, "started", dict(Started(place=process.host, restarts=record.restarts))
            )
            try:
                code = await process.wait()
            finally:
                del self._processes[worker]
            for line in output.rest():
                self._emit(worker, "says", {"line": line, "is_traceback": True})
            if self._on_end is not None and await self._on_end(worker, process, code):
                continue
            if self._has_ended_for_good(worker, process.outcome, code):
                return
            if self._stopping.is_set():
                return
            if loop.time() - began_s > HEALTHY_S:
                record.restarts = 0
            last_words = _cause_of_death(process, code)
            is_repeated = former and record.raised[0] == former and record.raised[1] <= reached
            if is_repeated:
                last_words = f"{former.splitlines()[-1]} (twice, without progress in between)"
            died = dict(Died(exit=describe_exit(code), last_words=last_words))
            if is_repeated or record.restarts >= self.restarts:
                record.state = "given up"
                self._emit(worker, "given_up", died)
                return
            pause_s = self._pauses_s[min(record.restarts, len(self._pauses_s) - 1)]
            record.state = "pausing"
            record.restarts = record.restarts + 1
            left = self.restarts - record.restarts
            self._emit(worker, "died", {**died, "pause_s": pause_s, "restarts_left": left})
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), pause_s)


def _cause_of_death(process: StartedProcess, code: int) -> str:
    cause = process.last_words() or "no error message"
    if code == -signal.SIGKILL:
        cause += _IF_KILLED
    return cause


def refusal_of(code: int, last_words: str) -> Outcome | None:
    """Return the outcome of a process that was refused before it could write one."""
    if code == REFUSED:
        return Outcome("refused", last_words.removeprefix("error: "))
    return None


def describe_exit(code: int) -> str:
    """Return an exit code in words."""
    if code >= 0:
        return f"exit code {code}"
    try:
        return f"killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"killed by signal {-code}"


# ------------------------------------------------------------------------------- on this machine


class Child:
    """A child process whose output this process reads. Created by `start`."""

    def __init__(
        self,
        child: asyncio.subprocess.Process,
        program: Program,
        emit: Emit,
        offset: int,
    ) -> None:
        self.outcome: Outcome | None = None
        self._child = child
        self._program = program
        self._emit = emit
        self._offset = offset
        self._tail = bytearray()  # of its output, as the log's disk may be full
        self.host = f"process {child.pid}"

    @classmethod
    async def start(cls, program: Program, emit: Emit) -> Child:
        """Start a program, which ends when this process does.

        Args:
            emit: called with the events of a tied program, with "says" for each line of any other,
                and with "raised" after an exception.
        """
        variables = program.variables()
        variables[MARK_VARIABLE] = str(program.log.absolute().with_suffix(f".{MARK_NAME}"))
        with contextlib.suppress(OSError):  # on a full disk the exit code has to do
            program.outcome.parent.mkdir(parents=True, exist_ok=True)
        clear_outcome(program.outcome)
        with _opened_log(program.log) as file:
            offset = file.tell()
            child = await asyncio.create_subprocess_exec(
                *program.command(),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=file if program.is_tied else asyncio.subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C in the terminal is for the launcher alone
                env={**os.environ, **variables},
            )
        return cls(child, program, emit, offset)

    async def wait(self) -> int:
        """Forward the events of the process until it ends, and return its exit code."""
        assert self._child.stdout is not None
        began_s = time.monotonic()
        program = self._program
        async for line in _lines(self._child.stdout):
            if not program.is_tied:
                self._log_output(line)
            elif (event := parse_event(line)) is not None:
                self._emit(*event)
        code = await self._child.wait()
        self.outcome = read_outcome(program.outcome) or refusal_of(code, self.last_words())
        # A coordinator or a syncer reports no rounds, so a long life counts as its progress.
        is_young = time.monotonic() < began_s + HEALTHY_S
        reports_rounds = bool(program.environment.coordinator)
        if code == 1 and not self.outcome and (reports_rounds or is_young):
            output = self._tail.decode(errors="replace")
            rank = failed_rank(until_first_failure(output.strip()))
            _, first_code, first_error = rank or ("", code, self.last_words())
            traceback = lasting_exception(output, first_error, first_code)
            reached = reported_round(program.outcome)
            self._emit("raised", {"traceback": traceback, "round": reached})
        return code

    def _log_output(self, line: bytes) -> None:
        """Log a line of the user's program, and pass it on as a terminal would show it."""
        if line.endswith(_CURSOR_UP):  # an update of a nested bar, which the next one overwrites
            return
        line = line.rpartition(_CURSOR_UP)[2]
        shown = line.rstrip(b"\r").rpartition(b"\r")[2]  # of a progress bar the newest state
        self._tail += shown + b"\n"
        del self._tail[:-CHUNK_BYTES]
        try:
            with self._program.log.open("ab") as file:
                file.write(shown + b"\n")
        except OSError as error:
            notify(
                "log_not_written",
                f"cannot write to the log {self._program.log}: {error.strerror}; the process "
                f"keeps running, but its log will lack lines",
            )
        self._emit("says", {"line": shown.decode(errors="replace")})

    def stop(self) -> None:
        """Ask the process to end."""
        self._signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the process and all its descendants."""
        if not self._program.is_tied and self._child.stdin is not None:
            self._child.stdin.close()  # then its reaper kills it
        else:
            self._signal(signal.SIGKILL)

    def _signal(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._child.send_signal(number)

    def last_words(self) -> str:
        if self._child.returncode == -signal.SIGKILL:
            return ""  # it had no chance to write why it ended, so its last line is unrelated
        if self._program.is_tied:
            with contextlib.suppress(OSError), self._program.log.open("rb") as file:
                file.seek(max(self._offset, file.seek(0, os.SEEK_END) - CHUNK_BYTES))
                self._tail[:] = file.read()
        text = until_first_failure(self._tail.decode(errors="replace").strip())
        if failure := failed_rank(text):
            rank, code, error = failure
            return f"{rank}: {error if error and code > 0 else describe_exit(code)}"
        lines = [line for line in text.splitlines() if not is_debug_line(line)]
        raised = final_exception("\n".join(lines)) if self._child.returncode == 1 else ""
        return raised or (lines or [""])[-1]


def _opened_log(path: Path) -> BinaryIO:
    """Open a log for appending, or the null device if its disk is full."""
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        return path.open("ab")
    return Path(os.devnull).open("ab")


async def _lines(stream: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yield the lines of a stream, however long they are."""
    parts: list[bytes] = []
    while chunk := await stream.read(CHUNK_BYTES):
        first, *others = chunk.split(b"\n")
        parts.append(first)
        for part in others:
            yield b"".join(parts)
            parts = [part]
    if last := b"".join(parts):
        yield last


def parse_event(line: bytes) -> tuple[str, dict[str, Any]] | None:
    """Return kind and fields of an event that a worker has printed; None for any other line."""
    try:
        fields = json.loads(line)
    except ValueError:
        return None
    if not isinstance(fields, dict) or not isinstance(fields.get("kind"), str):
        return None
    return fields.pop("kind"), fields
