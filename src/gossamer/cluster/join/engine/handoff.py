"""Keeps the network thread and the user's training loop from using the model at the same time.

The network thread submits requests to a `Handoff`, and the user's thread answers them between
steps.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from gossamer.cluster.join.ranks.commands import SiteCommand
from gossamer.errors import GossamerError, Interrupted, TooLate
from gossamer.migrations.modules import former_names
from gossamer.notices import notify
from gossamer.runtime.participant import Stopped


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


@dataclass(eq=False)
class EngineRequest:
    """A request from the network thread to the user's thread, for training steps or state.

    Args:
        command: what all ranks are to do; rank 0 adds the worker's state before it broadcasts it.
        on_step: called after each step; raises `Stopped` to end the training early.
        is_turn: the request is a `Turn`: updates and copies of weights, then steps. A turn without
            steps is an "exchange".
    """

    command: SiteCommand
    on_step: Callable[[], None] | None = None
    is_turn: bool = False
    _answer: Future[Any] = field(default_factory=Future)


class Handoff:
    """Passes requests from the network thread to the user's thread, which owns the model.

    The network thread waits for each answer. The user's thread waits for a request when it has no
    step to do. So only one of them uses the model at any time.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._asked = deque[EngineRequest]()  # requests that are not answered yet
        self._is_taken = False  # the user's thread is working on the first of them
        self.outcome: EndOfPart | None = None

    # --------------------------------------------------------------------------- the network thread

    def submit(self, asked: EngineRequest) -> Future[Any]:
        """Queue a request for the user's thread, and return a future of the answer.

        Raises `Stopped` if the run has ended.
        """
        with self._changed:
            if self.outcome is not None:
                raise Stopped
            self._asked.append(asked)
            self._changed.notify_all()
        return asked._answer

    def end(self, outcome: EndOfPart) -> None:
        """End the handoff: the pending request and all later ones raise `Stopped`."""
        with self._changed:
            if self.outcome is None:
                self.outcome = outcome
            while self._asked:
                self._asked.pop()._answer.set_exception(Stopped())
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
            return self.outcome or self._asked[0]

    def answer(self, value: Any) -> None:
        """Answer the current request; if `value` is an exception, the requester gets it raised."""
        with self._changed:
            if not self._asked:  # the run has ended meanwhile
                return
            request, self._is_taken = self._asked.popleft(), False
            if isinstance(value, BaseException):
                request._answer.set_exception(value)
            else:
                request._answer.set_result(value)


__getattr__ = former_names(__name__)
