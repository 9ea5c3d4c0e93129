"""Lets a user's program save its unsaved rounds before SIGTERM or SIGHUP ends it."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

from gossamer.cluster.join.handoff import EndOfPart
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.errors import Interrupted

_ENDING = (signal.SIGTERM, signal.SIGHUP)


class SavingSignals:
    """Handles the signals that the program has left at their default, until `close`.

    Args:
        is_wanted: False to handle none. Python runs a handler only between its own instructions, so
            a program that hangs in a library could no longer be ended by these signals.
    """

    def __init__(self, *, is_wanted: bool) -> None:
        is_wanted = is_wanted and threading.current_thread() is threading.main_thread()
        self._taken = [n for n in _ENDING if is_wanted and signal.getsignal(n) == signal.SIG_DFL]
        self._pid = os.getpid()
        self._received = 0
        self._worker: tuple[asyncio.AbstractEventLoop, Callable[[], bool]] | None = None
        for number in self._taken:
            signal.signal(number, self._handle)

    def forward_to(self, process: WorkerProcess) -> None:
        """Forward signals to a worker process that runs in the current event loop."""
        self._worker = asyncio.get_running_loop(), process.end_after_round
        process.handles_signals = bool(self._taken)

    def close(self, outcome: EndOfPart | None) -> None:
        """Restore the default handlers, unless the program has installed its own since.

        A signal that has not interrupted the worker, as in its last round, ends the program now.
        """
        for number in self._taken:
            if signal.getsignal(number) == self._handle:
                signal.signal(number, signal.SIG_DFL)
        if self._received and not (outcome and isinstance(outcome.error, Interrupted)):
            signal.raise_signal(self._received)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        worker = self._worker
        self._received = number
        if worker is not None and os.getpid() == self._pid:  # forked processes inherit handlers
            with suppress(RuntimeError):  # its loop is closed
                worker[0].call_soon_threadsafe(self._decide, number, worker[1])
                return
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    def _decide(self, number: int, end_after_round: Callable[[], bool]) -> None:
        if not end_after_round():
            self._worker = None
            signal.pthread_kill(threading.main_thread().ident or 0, number)
