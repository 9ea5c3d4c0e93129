"""Keeps the network thread and the user's training loop from using the model at the same time.

The network thread submits requests to a `Handoff`, and the user's thread answers them between
steps.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor

from gossamer.cluster.changes import Changes
from gossamer.cluster.checkpoints.user_state import StateSource
from gossamer.cluster.job import Losses, Queued
from gossamer.decoupled.anchored_average import Anchored
from gossamer.errors import GossamerError, Interrupted, TooLate
from gossamer.notices import notify
from gossamer.program.engine.losses import LossSpan
from gossamer.program.ranks.commands import Request
from gossamer.runtime.participant import Stopped
from gossamer.training.replica import TrainReport
from gossamer.training.turn import Turn


class _Drained(Interrupted, SystemExit):
    """The error raised in the user's loop when the run is stopped or the worker told to leave.

    If uncaught, it ends the program with exit code 130 and no traceback.
    """

    code = 130


class _Late(TooLate, SystemExit):
    """The error raised in the user's loop when a worker is too late to get the run's model.

    If uncaught, it ends the program with exit code 3 and no traceback.
    """

    code = 3


@dataclass(frozen=True)
class EndOfPart:
    """The outcome of a worker: its summary, an error, or neither if the user's loop left early."""

    summary: dict[str, Any] | None = None
    error: BaseException | None = None

    @classmethod
    def of(cls, done: Future[dict[str, Any]]) -> EndOfPart:
        """Return the worker's outcome from the completed future of the network thread."""
        if done.cancelled():
            return cls()
        error = done.exception()
        if isinstance(error, asyncio.CancelledError):  # by the user
            return cls()
        if isinstance(error, GossamerError):  # the message suffices, without the thread's traceback
            error = error.with_traceback(None)
        return cls(error=error) if error is not None else cls(done.result())

    def raise_error(self) -> None:
        """Raise the worker's error, if it has one, in the user's thread."""
        if isinstance(self.error, Interrupted):
            message = "; ".join([str(self.error), *getattr(self.error, "__notes__", ())])
            notify("interrupted", f"interrupted: {message}", severity="info")
            raise _Drained(message) from None
        if isinstance(self.error, TooLate):
            notify("too_late", str(self.error), severity="error")
            raise _Late(str(self.error)) from None
        if self.error is not None:
            raise self.error


@dataclass(frozen=True)
class EngineRequest:
    """A request, with the objects that stay on rank 0; the other ranks have the defaults.

    Args:
        on_step: called after each step; raises `Stopped` to end the training early.
        turn, tell: for `TakeTurn`; see `TurnTaker`. The method may still lower the turn's limit.
        prepared: for `TakeTurn`, the event after the network thread's work on the device.
        points, learning_rate: for `Train` with a closure, the weights at which to compute
            gradients, and the first step's learning rate if the method was told it.
        source: for `LoadUserState`.
    """

    request: Request
    on_step: Callable[[], None] = lambda: None
    turn: Turn = field(default_factory=Turn)
    tell: Callable[[Queued | TrainReport], None] = lambda _: None
    prepared: Any = None
    points: Sequence[Tensor] = ()
    learning_rate: float | None = None
    source: StateSource = field(default_factory=StateSource)


class Trained(NamedTuple):
    """The result of `Train`; with a closure it has the summed gradients at each point."""

    report: TrainReport
    span: LossSpan
    is_overwritten: bool
    gradients: Sequence[Tensor] = ()


class Findings(NamedTuple):
    """The losses of past turns, and whether the optimizer has overwritten a merge in them."""

    losses: Losses
    span: LossSpan
    is_overwritten: bool


class Answer(NamedTuple):
    """The answer to any request but `TakeTurn`.

    Args:
        await_devices: must be called before the value or the replica is used.
        findings: given in the first answer after turns.
    """

    value: Any
    await_devices: Callable[[], object] = lambda: None
    findings: Findings | None = None


class WorkerCalls(NamedTuple):
    """The worker's functions that the user's thread may call; the defaults serve ranks above 0.

    Args:
        shared_model: returns the agreed weights to evaluate instead of the site's, or None.
        copying: returns a context in which copying weights counts as progress.
        announce: reports the program's changed hyperparameters.
    """

    count_rounds: Callable[[], int] = lambda: 0
    shared_model: Callable[[bool], Tensor | None] = lambda _: None
    global_weights: Callable[[], Anchored | None] = lambda: None
    copying: Callable[[], AbstractContextManager[None]] = nullcontext
    announce: Callable[[Changes], object] = lambda _: None


@dataclass
class LoopStatus:
    """The loop's progress. Only the user's thread writes it, and any thread may read it.

    Attributes:
        steps_here: the steps that this process has done itself.
        loop_s, loop_began_s, copies_parameters: see `PartsEngine`.
        may_move_state: the state is on the host only until the steps' peak is known.
        outcome: the worker's summary or error, which all ranks get at the same step.
    """

    steps_here: int = 0
    loop_s: float = 0.0
    loop_began_s: float = 0.0
    copies_parameters: bool = True
    may_move_state: bool = False
    outcome: EndOfPart | None = None


class Handoff:
    """Passes requests from the network thread to the user's thread, which owns the model.

    The network thread waits for each answer. The user's thread waits for a request when it has no
    step to do. So only one of them uses the model at any time.

    Attributes:
        worker, step_offset: written by the network thread, before the requests that need them.
        outcome: set by `end`, on rank 0; the loop learns of it in its next step.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._asked = deque[tuple[EngineRequest, Future[Any]]]()  # not answered yet
        self._is_taken = False  # the user's thread is working on the first of them
        self._method_is_new = False
        self.worker = WorkerCalls()
        self.step_offset: int | None = None
        self.outcome: EndOfPart | None = None
        self.status = LoopStatus()

    # --------------------------------------------------------------------------- the network thread

    def submit(self, asked: EngineRequest) -> Future[Any]:
        """Queue a request for the user's thread, and return a future of the answer.

        Raises `Stopped` if the run has ended.
        """
        future: Future[Any] = Future()
        with self._changed:
            if self.outcome is not None:
                raise Stopped
            self._asked.append((asked, future))
            self._changed.notify_all()
        return future

    def note_new_method(self) -> None:
        """Tell the user's thread, with the next request or the end, that a method has begun."""
        with self._changed:
            self._method_is_new = True

    def end(self, outcome: EndOfPart) -> None:
        """End the handoff, from any thread: pending and later requests raise `Stopped`."""
        with self._changed:
            if self.outcome is None:
                self.outcome = outcome
            while self._asked:
                _, future = self._asked.pop()
                future.set_exception(Stopped())
            self._changed.notify_all()

    # --------------------------------------------------------------------------- the user's thread

    def next(self, timeout_s: float | None) -> EngineRequest | EndOfPart | None:
        """Wait for the network thread's next request to the training loop, such as to take steps.

        Return an `EndOfPart` once this worker has left the run, and None at the timeout.
        """

        def has_news() -> bool:
            return self.outcome is not None or (bool(self._asked) and not self._is_taken)

        with self._changed:
            self._changed.wait_for(has_news, timeout_s)
            if not has_news():
                return None
            self._is_taken = True
            if self.outcome is not None:
                return self.outcome
            asked, _ = self._asked[0]
            return asked

    def take_method_is_new(self) -> bool:
        """Return whether a method has begun since the last call."""
        with self._changed:
            is_new = self._method_is_new
            self._method_is_new = False
        return is_new

    def answer(self, value: Any) -> None:
        """Answer the current request; if `value` is an exception, the requester gets it raised."""
        with self._changed:
            if not self._asked:  # the run has ended meanwhile
                return
            _, future = self._asked.popleft()
            self._is_taken = False
            if isinstance(value, BaseException):
                future.set_exception(value)
            else:
                future.set_result(value)
