"""Simulated runs whose processes write event tapes, as real ones do: any method in no time."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.record.tape import TAPE, Tape
from gossamer.comm.context import MethodState
from gossamer.decoupled.letters import Letter
from gossamer.runtime.context import WorkerContext
from gossamer.sim import syncers
from gossamer.sim.context import MergeClock
from gossamer.sim.faults.schedule import Crash
from gossamer.sim.network import letters
from gossamer.sim.worker import SimWorker

MACHINE = {"torch": "any", "threads": 1, "device": "cpu"}

Boundary = Callable[[WorkerContext, MethodState], Awaitable[None]]


@dataclass
class Taped:
    """The tapes of a simulation, in the folder of a run.

    Args:
        configuration: of the run, as its processes compare it.
        torn: leave half a line behind where a process was killed.
    """

    folder: Path
    configuration: dict[str, Any] = field(default_factory=dict)
    torn: bool = True
    merges: Counter[int] = field(default_factory=Counter)  # saved so far, by syncer
    _deaths: Counter[int] = field(default_factory=Counter)
    _tapes: dict[int, Tape] = field(default_factory=dict)

    def process_id(self, place: int) -> bytes:
        """Return what tells a place's process from those before it."""
        return bytes([self._deaths[place]])

    def path(self, place: int) -> Path:
        return self.folder / f"place-{place}" / TAPE

    @contextmanager
    def part(self, ctx: WorkerContext, **about: Any) -> Iterator[None]:
        """Write down what a method is answered within."""
        place = ctx.worker
        if place not in self._tapes:
            process = {
                "time_s": asyncio.get_running_loop().time(),
                "run_id": "simulated", "place": place, "life": self.process_id(place).hex(),
                "role": "syncer" if place in ctx.syncers else "worker",
                "workers": ctx.num_workers, "syncers": len(ctx.syncers), "rounds": ctx.num_rounds,
                "machine": MACHINE, "configuration": self.configuration,
            }  # fmt: skip
            self._tapes[place] = Tape(self.path(place), process)
        ctx.recorder = self._tapes[place]
        with self._tapes[place].part(
            {"beside": ctx.computes_in_thread, **asdict(ctx.rules), **about}
        ):
            yield

    def killed(self, place: int) -> None:
        """The process is gone, in the middle of a line."""
        del self._tapes[place]
        self._deaths[place] += 1
        lines = self.path(place).read_bytes().splitlines(keepends=True)
        assert lines[-1].startswith(b'{"end"')
        self.path(place).write_bytes(b"".join(lines[:-1]) + lines[-1][:5] * self.torn)


def tape_simulations(monkeypatch: pytest.MonkeyPatch, taped: Taped) -> None:
    """Have the processes of simulations write tapes."""
    run_method, run_process = SimWorker._run_method, syncers.Syncers._run_process
    new_context = syncers.new_context

    async def taped_method(self: SimWorker, state: MethodState) -> None:
        entry = self._newest_view().entry(self.peer_id)
        assert entry is not None and self._ctx is not None
        about = entry.model_dump(exclude={"worker", "attempt"})
        try:
            with taped.part(self._ctx, **about, guards_updates=True):
                await run_method(self, state)
        except asyncio.CancelledError:
            taped.killed(self.peer_id)
            raise

    async def taped_process(self: syncers.Syncers, place: int, *, is_new: bool) -> Crash:
        def make(*args: Any, boundary: Boundary, **options: Any) -> WorkerContext:
            async def counted(ctx: WorkerContext, state: MethodState) -> None:
                await boundary(ctx, state)
                taped.merges[place] += 1

            ctx = new_context(*args, boundary=counted, **options)
            merge = taped.merges[place]
            begun = {"start": "checkpoint" if merge else "seed", "round": merge, "merge": merge}
            process.enter_context(taped.part(ctx, donor=None, generation=0, **begun))
            return ctx

        with ExitStack() as process:
            monkeypatch.setattr(syncers, "new_context", make)
            crash = await run_process(self, place, is_new=is_new)
        taped.killed(place)
        return crash

    async def no_time(*_: object) -> None:
        """Stand for `spend` in a real process, which does not wait, and so is on no tape."""

    def letter(src: int, *rest: Any) -> Letter:
        return Letter(src, *rest, process_id=taped.process_id(src))

    monkeypatch.setattr(SimWorker, "_run_method", taped_method)
    monkeypatch.setattr(syncers.Syncers, "_run_process", taped_process)
    monkeypatch.setattr(letters, "Letter", letter)
    monkeypatch.setattr(MergeClock, "spend", no_time)
