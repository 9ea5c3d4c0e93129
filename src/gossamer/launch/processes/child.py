"""A child process on this machine: its output, its events, and how it has ended."""

import asyncio
import contextlib
import json
import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, BinaryIO

from gossamer.cluster.full_device import MARK_NAME, MARK_VARIABLE
from gossamer.cluster.outcome import Outcome, clear_outcome, read_outcome, reported_round
from gossamer.core.debug_log import is_debug_line
from gossamer.launch.processes.programs import Program
from gossamer.launch.processes.rank_launchers import failed_rank, until_first_failure
from gossamer.launch.processes.reaper import REFUSED
from gossamer.launch.processes.tracebacks import final_exception, lasting_exception
from gossamer.notices import notify

HEALTHY_S = 600.0  # a process that has run so long has all restarts again
CHUNK_BYTES = 2**16
_CURSOR_UP = b"\x1b[A"
Emit = Callable[[str, dict[str, Any]], None]  # kind, fields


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
