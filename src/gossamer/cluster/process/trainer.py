"""Training must not block the network's event loop, and slow work must not be taken for a hang.

`ThreadTrainer` runs training in a thread, so communication overlaps with it. `ProcessProgress`
tracks the process's progress for the coordinator.

Gossamer's own copying, arithmetic, saving and loading have no time limit. Each PyTorch call and
each block of a file in such work is a heartbeat (`gossamer.core.process.heartbeat`) and counts as
progress, so large tensors are handled in pieces. A process warns of work that has stalled for one
failure timeout (`network.deadline`); the coordinator evicts it after 600 s without a heartbeat.
"""

import asyncio
import faulthandler
import itertools
import sys
import threading
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal, Protocol

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gossamer.cluster.job import GradientEngine, PartsEngine, Queued, StepEngine, TurnTaker
from gossamer.cluster.process.timing.core_use import CoreUse
from gossamer.cluster.process.timing.step_timer import recipe_step_timer
from gossamer.comm.ledger import Ledger
from gossamer.core.process.cores import timing_parts
from gossamer.core.process.heartbeat import beat, listening
from gossamer.core.tensors.host_memory import return_unused_memory
from gossamer.core.tensors.streams import used_here
from gossamer.errors import ConfigError
from gossamer.events import ProcessTotals
from gossamer.runtime.membership.protocol import Age, Busy
from gossamer.runtime.participant import Stopped
from gossamer.runtime.performance.costs import ArithmeticTime
from gossamer.runtime.performance.goodput import Effort
from gossamer.runtime.progress import Progress
from gossamer.training.devices import SideStream
from gossamer.training.engine import Engine, check_points
from gossamer.training.layout import copy_of
from gossamer.training.replica import Replica, TrainReport
from gossamer.training.turn import Turn

BusyKind = Literal["own work", "epoch work", "step", "overhead"]

NAP_S = 0.25  # a paced step notices a stop request within this time
MOMENT_S = 0.25  # own work that ends sooner is not reported
LARGE_MODEL_BYTES = 64 * 2**20


def print_stacks() -> None:
    """Print every thread's stack trace to stderr, as a step that hangs shows no other sign."""
    # There may be no stderr, or one that is no file.
    with suppress(AttributeError, OSError, RuntimeError, TypeError, ValueError):
        faulthandler.dump_traceback(sys.stderr)


class _BeatAfterCalls(TorchFunctionMode):
    """Emits a heartbeat after each PyTorch call of this thread."""

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        beat()
        return result


@dataclass(eq=False)
class _Working:
    """A running task of Gossamer's own, such as saving, and the time of its last heartbeat."""

    busy: Busy
    is_awaited: bool
    began_s: float
    advanced_s: float


@dataclass
class ProcessProgress(Progress):
    """A process's progress counters, timers and running work, for its reports and its summary."""

    began_s: float | None = None  # when the process first had a training state
    report_now: asyncio.Event = field(default_factory=asyncio.Event)  # cleared by its reader
    ledger: Ledger = field(default_factory=lambda: Ledger(by_round=False))
    process: str = field(default_factory=lambda: uuid.uuid4().hex)
    core_use: CoreUse | None = None  # from `began_s` on
    trains_on_cpu: bool = False  # then Gossamer's arithmetic takes cores from the training
    copies_s: float = 0.0  # for which Gossamer's copies have stopped the training
    _arithmetic_cpu_s: float = 0.0
    _counted_cpu_s: float = 0.0  # the part of that which `_shared_s` has
    _shared_s: float = 0.0  # that the training has lost by sharing its cores with merges
    starting: bool = False  # it has a state, and has done no step on it
    trains_since_ns: int | None = None  # when the training that is under way began
    _aside_since_s: float | None = None  # when the user's non-training work within it began
    _own_work_s: float = 0.0  # of the program's own work that has ended
    _own_work_since_s: float | None = None
    _epoch_work_s: float = 0.0
    _numbers: Iterator[int] = field(default_factory=itertools.count)  # ids for `Busy`
    busy_works: dict[Busy, float] = field(default_factory=dict)  # under way, with time limits
    _workings: list[_Working] = field(default_factory=list)  # the oldest first
    _marks: dict[str, tuple[float, int]] = field(default_factory=dict)  # last time, and count

    def expect(self, name: str) -> None:
        """Start tracking the time since the recurring event `name` (of `metrics.AGES`) last came.

        The timer starts now, so that reports also show an event that never happens.
        """
        self._marks.setdefault(name, (time.monotonic(), 0))

    def mark(self, name: str, count: int | None = None) -> None:
        if name in self._marks:
            self._marks[name] = time.monotonic(), count or self._marks[name][1] + 1

    def ages(self) -> dict[str, Age]:
        """Return, for each tracked event (exchange, checkpoint, upload), its age and its count."""
        marks = self._marks.items()
        return {name: Age(seconds=time.monotonic() - at_s, count=n) for name, (at_s, n) in marks}

    @contextmanager
    def busy(self, reason: str, at_most_s: float, kind: BusyKind = "own work") -> Iterator[None]:
        """Mark a block as slow work, for which peers wait up to `at_most_s` instead of timing out.

        It is the program's own work between two steps or two epochs, such as evaluation, or a long
        step, or overhead that the program alone would not have.
        """
        work = Busy(number=next(self._numbers), reason=reason, at_most_s=at_most_s)
        began_s = time.monotonic()
        is_of_program = kind in ("own work", "epoch work")
        is_own_work = self.began_s is not None and not self.busy_works and is_of_program
        counts_as_training = self.trainings > 0 and not self.busy_works and kind != "step"
        self.busy_works[work] = began_s + at_most_s
        if is_own_work:
            self._own_work_since_s = began_s
        if counts_as_training:
            self._aside_since_s = began_s
        try:
            yield
        finally:
            del self.busy_works[work]
            if is_own_work:
                self._own_work_since_s = None
                self._own_work_s += time.monotonic() - began_s
            if is_own_work and kind == "epoch work":
                self._epoch_work_s += time.monotonic() - began_s
            if counts_as_training:
                self._aside_since_s = None
                self.aside_s += time.monotonic() - began_s

    def own_work_s(self) -> float:
        since_s = self._own_work_since_s
        return self._own_work_s + (0.0 if since_s is None else time.monotonic() - since_s)

    def epoch_work_s(self) -> float:
        return self._epoch_work_s

    def overhead_s(self, handling_s: float = 0.0) -> float:
        if self.trains_on_cpu:
            arithmetic_s = self._arithmetic_cpu_s - self._counted_cpu_s
            self._counted_cpu_s += arithmetic_s
            crowding = self.core_use.crowding() if self.core_use else 0.0
            # Even beside spare cores, arithmetic holds up one of the training's many threads.
            self._shared_s += max(arithmetic_s, crowding * (arithmetic_s + handling_s))
        return round(self.copies_s + self._shared_s, 6)

    def compute[R](self, work: Callable[[], R]) -> R:
        began_s = time.thread_time()  # unlike the wall clock, it does not grow on a loaded machine
        began_at_s = time.monotonic()
        with timing_parts(time.thread_time) as parts:
            result = work()
        self.arithmetic_s += time.monotonic() - began_at_s
        self._arithmetic_cpu_s += time.thread_time() - began_s + parts.seconds
        return result

    def arithmetic(self, *, cores: int | None = None) -> ArithmeticTime:
        """Return the time spent computing until now; call it in the event loop.

        Args:
            cores: those of a process that does nothing but merge.
        """
        cpu_s = 0.0
        if cores is not None:
            cpu_s = max(time.process_time() / cores, time.thread_time())
        return ArithmeticTime(total_s=self.arithmetic_s, cpu_s=cpu_s, at_s=time.monotonic())

    def useful_s(self) -> float:
        """Return the training seconds that count for goodput, less ongoing non-training work."""
        since_s = self._aside_since_s
        useful_s = super().useful_s()
        if since_s is not None:
            useful_s -= time.monotonic() - since_s
        return useful_s

    @contextmanager
    def working(self, reason: str, *, is_awaited: bool = False) -> Iterator[None]:
        """Mark a block as Gossamer's own work, whose heartbeats show that the process is not hung.

        Each PyTorch call in this thread is a heartbeat. Heartbeats count only for the oldest work
        under way, and not during training: otherwise recurring background work would hide a hang.

        Args:
            reason: names the work, such as "saving a checkpoint".
            is_awaited: training or older work waits for this work, so its heartbeats always count.
        """
        now_s = time.monotonic()
        work = _Working(Busy(number=next(self._numbers), reason=reason), is_awaited, now_s, now_s)

        def advance() -> None:
            oldest = self._oldest() or work
            work.advanced_s = time.monotonic()
            if is_awaited or oldest is work:
                oldest.advanced_s = work.advanced_s
                if is_awaited or not self.trainings:
                    self.counter += 1

        advance()  # before a report can name it: its lease begins now
        self._workings.append(work)
        try:
            with listening(advance), _BeatAfterCalls():
                yield
        finally:
            advance()
            self._workings.remove(work)

    def run[R](self, reason: str, work: Callable[..., R], *args: Any) -> R:
        """Return `work(*args)`, and count its heartbeats as process progress; see `working`."""
        with self.working(reason):
            return work(*args)

    def _oldest(self) -> _Working | None:
        return next(iter(self._workings), None)

    def busy_with(self) -> Busy | None:
        """Return the slow work under way here that peers may have to wait for, or None."""
        if works := dict(self.busy_works):  # another thread may end one now
            return max(works, key=works.__getitem__)
        work = self._oldest()
        if work is None or time.monotonic() - work.began_s < MOMENT_S:
            return None
        holds_up_peers = work.is_awaited or not self.trainings
        return work.busy if holds_up_peers else None

    def stalled(self, patience_s: float) -> Busy | None:
        """Return Gossamer's oldest running work if it has had no heartbeat for `patience_s`."""
        work = self._oldest()
        if work is not None and time.monotonic() - work.advanced_s > patience_s:
            return work.busy
        return None

    @property
    def is_waiting(self) -> bool:
        # Waiting is excused without progress, and one task may wait while another's work hangs.
        return super().is_waiting and self.busy_with() is None

    def start_clock(self) -> None:
        """Start the elapsed-time clock, once; time without a training state is not counted."""
        if self.began_s is None:
            self.began_s = time.monotonic()
            self.first_weights_s = self.weights_wait_s()
            self.core_use = CoreUse()

    def elapsed_s(self) -> float:
        return 0.0 if self.began_s is None else time.monotonic() - self.began_s

    def train_s(self) -> float:
        """Return the seconds that this process has spent training, including the current steps."""
        since_ns = self.trains_since_ns
        train_ns = self.train_ns
        if since_ns is not None:
            train_ns += time.monotonic_ns() - since_ns
        return train_ns / 1e9

    def blocked_s(self) -> float:
        """Return the elapsed seconds in which this process was not training."""
        return max(0.0, self.elapsed_s() - self.train_s())

    def utilization(self) -> float:
        """Return the training time as a share of the elapsed time."""
        return min(1.0, self.train_s() / max(self.elapsed_s(), 1e-9))

    def effort(self) -> Effort | None:
        """Return this process's elapsed and useful training time; None before it has any.

        The coordinator computes goodput from them: the share of time whose work reaches the model.
        """
        if self.began_s is None and not self.discarded_s():
            return None
        return Effort(
            process=self.process,
            time_s=self.elapsed_s(),
            useful_s=self.useful_s(),
            settled_s=self.settled_s,
            rounds=self.settled_rounds,
            round_s=self.round_useful_s,
        )

    def totals(self) -> ProcessTotals:
        """Return the cumulative samples, times, bytes sent and metric means of this process."""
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
    """Runs a worker's training steps in a separate thread, so that communication overlaps.

    Implements `Trainer` and `PartsTrainer` of `gossamer.runtime.interfaces`.

    Args:
        thread: the executor in which the steps and other tensor work run.
        step_time_s: the least time that an inner step takes, to emulate a larger model.
    """

    def __init__(
        self,
        engine: StepEngine,
        replica: Replica,
        *,
        thread: ThreadPoolExecutor,
        progress: ProcessProgress,
        step_time_s: float,
    ) -> None:
        self._engine = engine
        self._replica = replica
        self._thread = thread
        self._progress = progress
        self._step_time_s = step_time_s
        self._side_stream = SideStream(replica.parameters.device)
        self.stopping = False  # after the step that is under way
        self.idle = threading.Event()  # cleared while the thread works for it
        self.idle.set()
        self._parts = engine if isinstance(engine, PartsEngine) else None
        self._turns = engine if isinstance(engine, TurnTaker) else None
        self.takes_turns = self._turns is not None
        self._on_losses: Callable[[float, int], None] | None = None  # set by the first `take_turn`
        self._is_in_parts = False  # the last steps ran by `train_in_parts` or `take_turn`
        self._lacks_parameters = False  # at this boundary; see `refresh_rest`
        if self._parts is not None:
            self._parts.begin_method()
        if isinstance(engine, Engine) and not step_time_s:
            engine.step_timer.close()
            announced = partial(progress.busy, kind="overhead")
            engine.step_timer = recipe_step_timer(engine, replica.worker, announced)

    @property
    def has_costly_copies(self) -> bool:
        """Return whether a copy of all parameters after each step would slow training down."""
        is_copied = self._parts is not None and self._parts.copies_parameters
        return is_copied or self._replica.parameters.nbytes >= LARGE_MODEL_BYTES

    def use_device(self, device: torch.device) -> None:
        """Follow the replica to another device."""
        self._side_stream = SideStream(device)

    def scratch(self) -> Tensor:
        return self._engine.scratch()

    @property
    def _own_steps(self) -> Engine:
        """Return the engine for a method that replaces `optimizer.step()`.

        Raises `ConfigError` in a user's own training loop, which calls its optimizer itself.
        """
        if not isinstance(self._engine, Engine):
            raise ConfigError(
                "this method needs each step's gradients and learning rate, and cannot get them "
                "from your own training loop; choose another method, or train with a recipe"
            )
        return self._engine

    @property
    def _gradients(self) -> GradientEngine:
        """Return the engine that computes gradients at weights chosen by the method.

        Raises `ConfigError` if this process's engine cannot.
        """
        if isinstance(self._engine, GradientEngine):
            return self._engine
        return self._own_steps

    def apply_gradient(self, gradient: Tensor) -> None:
        self._own_steps.apply_gradient(self._replica, gradient)

    def learning_rate(self) -> float:
        return self._gradients.learning_rate(self._replica)

    async def _in_thread[R](self, work: Callable[[], R]) -> R:
        """Run tensor work in the training thread, and return its result."""
        loop = asyncio.get_running_loop()
        on_side_stream = self._side_stream.work(work)

        def noted() -> R:
            self.idle.clear()
            try:
                return on_side_stream()
            finally:
                self.idle.set()

        return await loop.run_in_executor(self._thread, noted)

    async def _timed[R](self, work: Callable[[], R]) -> R:
        """Run tensor work in the training thread, and count its duration as training time."""
        with self._training():
            return await self._in_thread(work)

    @contextmanager
    def _training(self) -> Iterator[None]:
        started = time.monotonic_ns()
        self._progress.trains_since_ns = started
        try:
            yield
        finally:
            taken_ns = time.monotonic_ns() - started
            self._progress.train_ns += taken_ns
            self._progress.trains_since_ns = None
        if self._parts is not None:  # Gossamer's own work around a user's steps is no goodput
            self._progress.aside_s += max(0.0, taken_ns / 1e9 - self._parts.loop_s)

    async def _timed_steps(self, work: Callable[[], TrainReport]) -> TrainReport:
        """Run training steps in the training thread; return their report with `useful_s` set."""
        progress = self._progress
        before_s = progress.train_s() - progress.aside_s
        report = await self._timed(work)
        return replace(report, useful_s=max(0.0, progress.train_s() - progress.aside_s - before_s))

    def _pacer(self) -> Callable[[], None]:
        """Return a callback to run after each training step.

        It counts progress, sleeps until the step has taken `step_time_s`, and raises `Stopped` if
        training is to stop.
        """
        due = time.monotonic()
        time_step = self._step_timer()

        def step() -> None:
            nonlocal due
            time_step()
            if self._progress.core_use is not None:
                self._progress.core_use.note_step()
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

    def _step_timer(self) -> Callable[[], None]:
        """Return a callback that times each step of a user's loop, without its declared work."""
        parts = self._parts
        if parts is None or self._step_time_s:
            return lambda: None
        progress = self._progress
        ended_s = 0.0
        aside_s = progress.aside_s

        def time_step() -> None:
            nonlocal ended_s, aside_s
            began_s = max(ended_s, parts.loop_began_s)
            ended_s = time.monotonic()
            progress.pauses.add_step(ended_s - began_s - (progress.aside_s - aside_s))
            aside_s = progress.aside_s

        return time_step

    async def _train(self, num_steps: int) -> TrainReport:
        steps = partial(self._engine.train, self._replica, num_steps, on_step=self._pacer())
        return await self._timed_steps(steps)

    async def train(self, num_steps: int) -> TrainReport:
        report = await self._train(num_steps)
        self._is_in_parts = False
        await self._return_memory()  # the method allocates next
        return report

    async def train_in_parts(self, num_steps: int) -> TrainReport:
        self._is_in_parts = True
        self._lacks_parameters = False
        if self._parts is None:
            return await self._train(num_steps)
        steps = partial(self._parts.train_in_parts, num_steps, self._pacer())
        return await self._timed_steps(steps)

    async def take_turn(
        self,
        turn: Turn,
        on_steps: Callable[[TrainReport, float], None],
        on_losses: Callable[[float, int], None],
    ) -> None:
        assert self._turns is not None
        loop = asyncio.get_running_loop()
        progress = self._progress
        news = asyncio.Queue[Queued | TrainReport | None]()
        aside_s = progress.aside_s
        self._is_in_parts |= turn.limit > 0
        self._lacks_parameters = False
        self._on_losses = on_losses

        def tell(item: Queued | TrainReport | None) -> None:
            with suppress(RuntimeError):  # the loop has ended, which the step reports
                loop.call_soon_threadsafe(news.put_nowait, item)

        def end(_: Future[Any]) -> None:
            self.idle.set()
            tell(None)

        def count(report: TrainReport) -> None:
            nonlocal aside_s
            seconds = report.useful_s or 0.0
            before_s = aside_s
            aside_s = progress.aside_s
            on_steps(replace(report, useful_s=max(0.0, seconds - aside_s + before_s)), seconds)

        with self._training() if turn.limit else nullcontext():
            done = self._turns.start_turn(turn, self._pacer(), tell)
            self.idle.clear()
            done.add_done_callback(end)
            try:
                while (item := await news.get()) is not None:
                    if isinstance(item, Queued):
                        await self._take_copies(turn, item, on_losses)
                    else:
                        count(item)
                    del item  # the method owns the copies, and decides when they are freed
            finally:
                if not done.done():  # later work on the replica has to wait for the step's end
                    turn.limit = 0
                    self._thread.submit(wait, [done])
            report = done.result()
            if report is not None:
                count(report)

    async def _take_copies(
        self, turn: Turn, queued: Queued, on_losses: Callable[[float, int], None]
    ) -> None:
        if queued.takes_time:
            losses = await asyncio.get_running_loop().run_in_executor(self._thread, queued.finish)
        else:
            losses = queued.finish()
        on_losses(losses.total, losses.num_steps)
        self._progress.copies_s += queued.took_s()
        turn.on_copied([used_here(copy) for copy in queued.copies])

    async def refresh(self, slices: Sequence[slice] | None, *, to_write: bool = False) -> None:
        if not self._is_in_parts or self._parts is None:
            return
        await self._refresh_by(partial(self._parts.refresh, slices, to_write=to_write))
        if slices is None:
            self._lacks_parameters = False
            await self._return_memory()

    async def refresh_rest(self) -> None:
        if self._is_in_parts and self._parts is not None:
            await self._refresh_by(self._parts.refresh_rest)
            self._lacks_parameters = True
            await self._return_memory()

    async def complete_boundary(self, *, checks: bool = True) -> None:
        if not self._lacks_parameters:
            return
        await self.refresh(None)
        if checks:
            await self.check_finite()

    async def _refresh_by(self, work: Callable[[], None]) -> None:
        await self._in_thread(work)
        if self._turns is not None and self._on_losses is not None:
            losses = self._turns.take_losses()
            self._progress.train_ns += round(1e9 * losses.waited_s)
            self._on_losses(losses.total, losses.num_steps)

    async def _return_memory(self) -> None:
        if self._replica.parameters.nbytes >= LARGE_MODEL_BYTES:
            await self._in_thread(return_unused_memory)

    async def check_finite(self, slices: Sequence[slice] | None = None) -> None:
        if self._parts is not None:  # other engines check each step's gradient
            flat = self._replica.parameters
            parts = [flat] if slices is None else [flat[part] for part in slices]
            await self._in_thread(partial(self._parts.check_finite, parts))

    async def gradient(self) -> tuple[Tensor, TrainReport]:
        engine = self._own_steps
        pacer = self._pacer()

        def work() -> tuple[Tensor, TrainReport]:
            result = engine.gradient(self._replica)
            pacer()
            return result

        return await self._timed(work)

    async def gradients(
        self, points: Sequence[Tensor], num_batches: int
    ) -> tuple[list[Tensor], TrainReport]:
        engine = self._gradients
        check_points(points, num_batches, self._replica.layout.numel)
        held = [copy_of(point) for point in points]  # other tasks run while the thread works
        pacer = self._pacer()
        return await self._timed(
            lambda: engine.gradients(self._replica, held, num_batches, on_step=pacer)
        )

    async def predict(self, positions_max: int | None = None) -> Tensor:
        replica = self._replica
        return await self._in_thread(
            lambda: self._engine.predict(
                replica.parameters, replica.buffers, replica.counters, positions_max
            )
        )


class InThread(Protocol):
    """A function that runs blocking work in the training thread; see `Process._in_thread`."""

    def __call__[R](self, what: str, work: Callable[..., R], *args: Any) -> Awaitable[R]:
        """Run `work(*args)` in the training thread and return its result; `what` names it."""
