"""Starts the processes of `launch` and `start`, restarts those that die, and stops them.

A process has died unless it has an outcome (`Child.outcome`), or has ended with exit code 0.
It is not restarted after the same exception twice without a further round (see `tracebacks`).
"""

import asyncio
import contextlib
import signal
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, Protocol

from gossamer.cluster.outcome import Outcome
from gossamer.events import Died, Started
from gossamer.launch.processes.child import HEALTHY_S, Emit, describe_exit
from gossamer.launch.processes.programs import Program
from gossamer.launch.processes.tracebacks import TracebackFilter

PAUSES_S = (1.0, 2.0, 4.0, 8.0, 16.0, 30.0)  # before the first, second, ... restart
KILLED_S = 2.0  # time for a killed process to end
DEATH_LINES = {
    "died": "has died ({exit}): {last_words}; restarting in {pause_s:g} s ({restarts_left} "
    "restarts left)",
    "given_up": "has ended ({exit}) and is not restarted: {last_words}",
}
_IF_KILLED = " (if nobody killed the process, memory may have run out)"

EventSink = Callable[[int, str, dict[str, Any]], None]  # the process's number, kind, fields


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
