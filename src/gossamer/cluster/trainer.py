"""Training in a thread beside the network's loop, and what a process counts of its work."""

from __future__ import annotations

import asyncio
import faulthandler
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

from torch import Tensor

from gossamer.cluster.own_model import OwnModel
from gossamer.cluster.process_memory import return_unused_memory
from gossamer.comm.context import TrainReport
from gossamer.comm.ledger import Ledger
from gossamer.errors import ConfigError
from gossamer.members.messages import Busy
from gossamer.members.participant import Stopped
from gossamer.members.progress import Progress
from gossamer.training.devices import Sideline
from gossamer.training.engine import Engine
from gossamer.training.replica import Replica

R = TypeVar("R")

NAP_S = 0.25  # a paced step notices so soon that it shall stop
LARGE_MODEL_BYTES = 64 * 2**20


def print_stacks() -> None:
    """Print the calls that each thread is in, as a step that hangs shows no other sign."""
    # There may be no stderr, or one that is no file.
    with suppress(AttributeError, OSError, RuntimeError, TypeError, ValueError):
        faulthandler.dump_traceback(sys.stderr)


@dataclass
class ProcessProgress(Progress):
    """The work of a process since it began; read by reports and by the summary."""

    began_s: float | None = None  # when it had a state for the first time
    report_now: asyncio.Event = field(default_factory=asyncio.Event)  # cleared by its reader
    ledger: Ledger = field(default_factory=lambda: Ledger(by_round=False))
    starting: bool = False  # it has a state, and has done no step on it
    trains_since_ns: int | None = None  # when the training that is under way began
    num_busy: int = 0  # works between steps so far
    busy_works: dict[Busy, float] = field(default_factory=dict)  # under way, with their last moment

    @contextmanager
    def busy(self, reason: str, at_most_s: float) -> Iterator[None]:
        """Do work of unknown length between two steps: the others are told to wait for it."""
        self.num_busy += 1
        work = Busy(number=self.num_busy, reason=reason, at_most_s=at_most_s)
        self.busy_works[work] = time.monotonic() + at_most_s
        try:
            yield
        finally:
            del self.busy_works[work]

    def busy_with(self) -> Busy | None:
        """Return the work under way that may last longest; None where there is none."""
        works = dict(self.busy_works)  # another thread may end one now
        return max(works, key=works.__getitem__, default=None)

    def start_clock(self) -> None:
        """Start the clock: what came before the worker had a state counts for nothing."""
        if self.began_s is None:
            self.began_s = time.monotonic()

    def elapsed_s(self) -> float:
        return 0.0 if self.began_s is None else time.monotonic() - self.began_s

    def train_s(self) -> float:
        """Return the time in which it has trained, with the training that is under way."""
        since_ns = self.trains_since_ns
        return (self.train_ns + (0 if since_ns is None else time.monotonic_ns() - since_ns)) / 1e9

    def blocked_s(self) -> float:
        """Return the time in which it did not train."""
        return max(0.0, self.elapsed_s() - self.train_s())

    def utilization(self) -> float:
        """Training time over elapsed time."""
        return min(1.0, self.train_s() / max(self.elapsed_s(), 1e-9))

    def totals(self) -> dict[str, Any]:
        """Return the figures that add up since the process began."""
        return {
            "samples": self.samples,
            "time_s": self.elapsed_s(),
            "train_time_s": self.train_s(),
            "blocked_time_s": self.blocked_s(),
            "bytes_sent": self.ledger.total(),
            "bytes_by_kind": self.ledger.by_kind(),
            "failed_transfers": self.failed_transfers,
            "records": {n: {"count": c, "mean": t / c} for n, (c, t) in self.records.items()},
        }


class ThreadTrainer:
    """Implements `gossamer.members.ports.Trainer` for one process.

    Args:
        thread: where the numerics run.
        step_time_s: the least time that an inner step shall take, to play a larger model.
    """

    def __init__(
        self,
        engine: Engine | OwnModel,
        replica: Replica,
        *,
        thread: ThreadPoolExecutor,
        progress: ProcessProgress,
        step_time_s: float,
    ) -> None:
        self._engine, self._replica, self._thread = engine, replica, thread
        self._progress, self._step_time_s = progress, step_time_s
        self._sideline = Sideline(replica.parameters.device)
        self.stopping = False  # after the step that is under way
        self.idle = threading.Event()  # cleared while the thread works for it
        self.idle.set()

    def scratch(self) -> Tensor:
        return self._engine.scratch()

    @property
    def _own_steps(self) -> Engine:
        """Return the engine for a method that makes its own steps; raise `ConfigError` for none."""
        if isinstance(self._engine, OwnModel):
            raise ConfigError(
                "the gradients stay in your own training loop, and it sets the learning rate; this "
                "method needs them"
            )
        return self._engine

    def apply_gradient(self, gradient: Tensor) -> None:
        self._own_steps.apply_gradient(self._replica, gradient)

    def learning_rate(self) -> float:
        return self._own_steps.learning_rate(self._replica)

    async def _beside(self, work: Callable[[], R]) -> R:
        """Run numerics beside the event loop."""
        loop, aside = asyncio.get_running_loop(), self._sideline.work(work)

        def noted() -> R:
            self.idle.clear()
            try:
                return aside()
            finally:
                self.idle.set()

        return await loop.run_in_executor(self._thread, noted)

    async def _timed(self, work: Callable[[], R]) -> R:
        """Run numerics beside the event loop, and count their time as training."""
        started = self._progress.trains_since_ns = time.monotonic_ns()
        try:
            return await self._beside(work)
        finally:
            self._progress.train_ns += time.monotonic_ns() - started
            self._progress.trains_since_ns = None

    def _pacer(self) -> Callable[[], None]:
        """Return what the training thread calls after each step."""
        due = time.monotonic()

        def step() -> None:
            nonlocal due
            self._progress.counter += 1
            self._progress.starting = False
            if self.stopping:
                raise Stopped
            due += self._step_time_s
            while (ahead := due - time.monotonic()) > 0:
                time.sleep(min(ahead, NAP_S))
                if self.stopping:
                    raise Stopped

        return step

    async def train(self, num_steps: int) -> TrainReport:
        pacer = self._pacer()
        report = await self._timed(
            lambda: self._engine.train(self._replica, num_steps, on_step=pacer)
        )
        if self._replica.parameters.nbytes >= LARGE_MODEL_BYTES:  # vectors of it are needed now
            await self._beside(return_unused_memory)
        return report

    async def gradient(self) -> tuple[Tensor, TrainReport]:
        engine, pacer = self._own_steps, self._pacer()

        def work() -> tuple[Tensor, TrainReport]:
            result = engine.gradient(self._replica)
            pacer()
            return result

        return await self._timed(work)

    async def gradients(
        self, points: Sequence[Tensor], num_batches: int
    ) -> tuple[list[Tensor], TrainReport]:
        engine = self._own_steps
        engine.check_points(points, num_batches)
        held = [point.clone() for point in points]  # other tasks go on while the thread works
        pacer = self._pacer()
        return await self._timed(
            lambda: engine.gradients(self._replica, held, num_batches, on_step=pacer)
        )

    async def predict(self) -> Tensor:
        replica = self._replica
        return await self._beside(
            lambda: self._engine.predict(replica.parameters, replica.buffers, replica.counters)
        )
