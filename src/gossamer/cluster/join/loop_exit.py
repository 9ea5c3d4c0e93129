"""Tells a clean end from a failure, for a loop that is left early outside a `with`.

Python closes a generator in the same way after a `break` and an exception, and tells exit handlers
no exit code. A failed site must leave without ending the run, so a doubtful end counts as failed.
"""

from __future__ import annotations

import builtins
import concurrent.futures.process  # noqa: F401 - a save may import it, which fails at the exit
import dis
import inspect
import os
import sys
import threading
import traceback
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from types import FrameType

import torch.distributed as dist

from gossamer.errors import ConfigError, Interrupted

_DROPS_ITERATOR = ("POP_TOP", "POP_ITER")  # as `break` and `return` do; neither can raise


def _program_frame() -> FrameType | None:
    frame = inspect.currentframe()
    while frame is not None and (
        frame.f_globals.get("__name__", "").startswith((f"{__package__}.", "contextlib"))
        or frame.f_code.co_flags & inspect.CO_GENERATOR  # such as a progress bar's
    ):
        frame = frame.f_back
    return frame


def _instruction(frame: FrameType | None) -> str:
    return "" if frame is None else dis.opname[frame.f_code.co_code[frame.f_lasti]]


def is_left_by_break() -> bool:
    """Return whether `break` or `return` closes the calling generator; False if in doubt."""
    return _instruction(_program_frame()) in _DROPS_ITERATOR


def is_clean_exit(error: BaseException | None) -> bool:
    """Return whether an exception is that of `sys.exit(0)`."""
    return type(error) is SystemExit and error.code in (None, 0)


def uncaught() -> BaseException | None:
    """Return the last exception that Python has printed because nothing caught it."""
    return getattr(sys, "last_value", None)


@cache
def _exit_codes() -> list[object]:
    """Return the list to which the main thread's calls of `exit` add their codes from now on."""

    def noting(leave: Callable[[object], None], code: object = None) -> None:
        if threading.current_thread() is threading.main_thread():
            codes.append(code)
        leave(code)

    codes: list[object] = []
    for owner, name in ((sys, "exit"), (builtins, "exit"), (builtins, "quit")):
        if hasattr(owner, name):
            setattr(owner, name, partial(noting, getattr(owner, name)))
    return codes


@contextmanager
def keeping_process_group() -> Iterator[None]:
    """Put off `dist.destroy_process_group()` to the block's end: the run's end needs it."""
    destroy, later, is_inside = dist.destroy_process_group, ExitStack(), True

    def put_off(group: dist.ProcessGroup | None = None) -> None:
        is_clean = sys.exception() is None or is_clean_exit(sys.exception())
        if group is None and is_clean and is_inside:
            later.pop_all()
            later.callback(destroy)
        else:
            destroy(group)

    dist.destroy_process_group = put_off
    with later:
        try:
            yield
        finally:
            # A run in another thread may put `put_off` back, which must then destroy at once.
            dist.destroy_process_group, is_inside = destroy, False


class ExitHandler:
    """Ends a run that is still under way when its program ends.

    Attributes:
        frame: the program's function that has the loop.
    """

    def __init__(self) -> None:
        self.frame: FrameType | None = None
        self._calls = ExitStack()

    def register(self, end: Callable[[BaseException | None, bool], None]) -> None:
        """Have `end` called with the uncaught exception, and with whether the end is clean."""
        pid, earlier, num_codes = os.getpid(), uncaught(), len(_exit_codes())

        def at_exit() -> None:
            if os.getpid() != pid:  # a loader's forks inherit this call
                return
            error = None if uncaught() is earlier else uncaught()
            codes = _exit_codes()[num_codes:]
            has_returned = _instruction(self.frame).startswith("RETURN")
            try:
                end(error, error is None and (codes[-1] in (None, 0) if codes else has_returned))
            except Exception as failure:  # noqa: BLE001 - Python would print it and exit with 0
                traceback.print_exc()
                sys.stdout.flush()
                os._exit(130 if isinstance(failure, Interrupted) else 1)

        self._calls.callback(at_exit)
        # Functions of `atexit` run too late: executors refuse work by then.
        threading._register_atexit(self._calls.close)  # type: ignore[attr-defined]

    def cancel(self) -> None:
        """Forget the run, whose model would stay in memory until the program ends."""
        self._calls.pop_all()
        self.frame = None


class Loop(Iterator[int]):
    """The iterator of `Run.steps` or `Run.epochs`, which a `break` closes with its progress bar."""

    def __init__(self, passes: Generator[int], handler: ExitHandler) -> None:
        next(passes)  # starts the run, so that the program can read its position
        self._passes, self._handler = passes, handler
        self._was_left = False

    def __next__(self) -> int:
        if self._was_left:
            raise ConfigError(
                "a `break` has ended this run; to continue a loop later, keep it in a variable of "
                "its own: `steps = run.steps(n)`"
            )
        number = next(self._passes)
        self._handler.frame = _program_frame()
        return number

    def __iter__(self) -> Iterator[int]:
        is_wrapped = sys._getframe(1).f_code.co_flags & inspect.CO_GENERATOR
        return self._for_wrapper() if is_wrapped else self

    def close(self) -> None:
        """End the iteration, as for a generator."""
        self._passes.close()

    def _for_wrapper(self) -> Iterator[int]:
        try:
            yield from iter(self.__next__, None)
        except GeneratorExit:
            if is_left_by_break() and (frame := _program_frame()) is not None:
                variables = *frame.f_locals.values(), *frame.f_globals.values()
                if not any(value is self for value in variables):  # or a later loop may continue it
                    self._was_left = True
                    self.close()
            raise
