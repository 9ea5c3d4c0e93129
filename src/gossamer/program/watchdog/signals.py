"""Keeps SIGTERM, SIGHUP and Ctrl-C from ending a user's program before the worker has saved.

The handlers only record the signal, and the `watchdog` thread acts on it.
"""

import ctypes
import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import ClassVar, NoReturn

_ENDING = (signal.SIGTERM, signal.SIGHUP)
_STOPPING = (*_ENDING, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2)
_forking = threading.local()  # `mask`: the thread's blocked signals before its fork


class CaughtSignals:
    """Records SIGTERM, SIGHUP and Ctrl-C until `close`, unless the program has its own handlers.

    Python runs a handler only when the main thread is between two instructions, and that thread may
    wait in a collective forever. Other threads learn of the signal from Python's wakeup pipe.

    Args:
        defers_interrupt: returns True if a first Ctrl-C is to set `is_interrupted`, and not raise.
            It may take a moment.
    """

    active: ClassVar[CaughtSignals | None] = None

    def __init__(self, defers_interrupt: Callable[[], bool] = bool) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        self.taken = [n for n in _ENDING if is_main and signal.getsignal(n) == signal.SIG_DFL]
        self._received = 0
        self._defers_interrupt = defers_interrupt
        self.is_interrupted = False
        self._is_deciding = False
        self._was_told_to_stop = False
        if not self.taken:
            return
        CaughtSignals.active = self
        self._pipe = os.pipe()
        for end in self._pipe:
            os.set_blocking(end, False)
        other = signal.set_wakeup_fd(self._pipe[1], warn_on_full_buffer=False)
        if other != -1:
            signal.set_wakeup_fd(other)  # an event loop owns the wakeup descriptor: give it back
        for number in self.taken:
            signal.signal(number, self._handle)
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._handle_interrupt)

    def received(self) -> int:
        """Return the first caught signal's number, or 0; job schedulers repeat their signals."""
        with suppress(BlockingIOError):
            for number in os.read(self._pipe[0], 4096) if self.taken else ():
                self._was_told_to_stop |= number in _STOPPING
                if signal.getsignal(number) == self._handle:
                    self._received = self._received or number
        return self._received

    def was_told_to_stop(self) -> bool:
        """Return True if a stop signal has arrived, even if the program's own handler took it."""
        return bool(self.received()) or self._was_told_to_stop

    def close(self) -> None:
        """Restore the default handlers, unless the program has installed its own since."""
        taken = self.taken
        self.taken = []
        self._defers_interrupt = bool
        if CaughtSignals.active is self:
            CaughtSignals.active = None
        if not taken or threading.current_thread() is not threading.main_thread():
            return
        for number in taken:
            if signal.getsignal(number) == self._handle:
                signal.signal(number, signal.SIG_DFL)
        if signal.getsignal(signal.SIGINT) == self._handle_interrupt:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        other = signal.set_wakeup_fd(-1)
        if other != self._pipe[1]:
            signal.set_wakeup_fd(other)
        for end in self._pipe:
            os.close(end)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if not self.taken:  # closed by a thread that cannot restore handlers
            die_by(number)
        self._received = self._received or number

    def _handle_interrupt(self, number: int, frame: FrameType | None) -> None:
        if self.is_interrupted or self._is_deciding:  # a second Ctrl-C
            raise KeyboardInterrupt
        self._is_deciding = True
        try:
            self.is_interrupted = self._defers_interrupt()
        finally:
            self._is_deciding = False
        if not self.is_interrupted:
            raise KeyboardInterrupt


def die_by(number: int) -> NoReturn:
    """Kill this process with a signal's default action; unlike `signal.signal`, from any thread."""
    ctypes.CDLL(None).signal(int(number), None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    signal.raise_signal(number)
    os._exit(128 + number)  # a container's first process has no default actions


def _before_fork() -> None:
    """Block SIGTERM and SIGHUP during a fork, until the child has closed the wakeup pipe.

    Otherwise a signal to the child would reach the parent through that pipe, and end the parent.
    """
    is_active = CaughtSignals.active is not None
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _ENDING) if is_active else None


def _after_fork() -> None:
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _in_forked_child() -> None:
    if CaughtSignals.active is not None:
        CaughtSignals.active.close()
    _after_fork()


os.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_forked_child
)
