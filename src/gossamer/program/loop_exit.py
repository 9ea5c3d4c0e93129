"""Tells a clean end from a failure when a training loop is left early outside a `with` block.

Python closes a generator in the same way after a `break` and an exception, and tells exit handlers
no exit code. A failed site must leave without ending the run, so a doubtful end counts as failed.

The signs of a clean end are the bytecode instruction at which the program has stopped, and the code
that it has passed to `sys.exit`.
"""

import concurrent.futures.process  # noqa: F401 - a save may import it, which fails at the exit
import dis
import inspect
import os
import sys
import threading
import traceback
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any

import torch.distributed as dist

from gossamer.core.process.exit_codes import EXIT_CODES
from gossamer.errors import ConfigError, Interrupted

_DROPS_ITERATOR = ("POP_TOP", "POP_ITER")  # as `break` and `return` do; neither can raise


def _program_frame() -> FrameType | None:
    """Return the innermost stack frame of the user's program that is not a generator's."""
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
    """Return True if the user's `break` or `return` is closing the calling generator.

    Returns False if an exception is the cause, or if in doubt.
    """
    return _instruction(_program_frame()) in _DROPS_ITERATOR


def is_clean_exit(error: BaseException | None) -> bool:
    """Return True if `error` is the `SystemExit` of `sys.exit()` or `sys.exit(0)`."""
    return type(error) is SystemExit and error.code in (None, 0)


def uncaught() -> BaseException | None:
    """Return the last exception that Python has printed because nothing caught it."""
    return getattr(sys, "last_value", None)


@contextmanager
def keeping_process_group() -> Iterator[None]:
    """Defer calls of `dist.destroy_process_group()` until this context exits.

    Finishing a run needs the default process group. A call for another group, or during the
    handling of an error, takes effect at once.
    """
    destroy = dist.destroy_process_group
    deferred = ExitStack()
    is_inside = True

    def put_off(group: Any = None) -> None:
        is_clean = sys.exception() is None or is_clean_exit(sys.exception())
        if group is None and is_clean and is_inside:
            deferred.pop_all()
            deferred.callback(destroy)
        else:
            destroy(group)

    dist.destroy_process_group = put_off
    with deferred:
        try:
            yield
        finally:
            # A run in another thread may put `put_off` back, which must then destroy at once.
            dist.destroy_process_group = destroy
            is_inside = False


class ExitHandler:
    """Finishes a run that is still under way when the Python interpreter exits.

    Attributes:
        frame: the stack frame of the user's function that contains the training loop.
    """

    def __init__(self) -> None:
        self.frame: FrameType | None = None
        self._calls = ExitStack()

    def register(
        self, end: Callable[[BaseException | None, bool], None], *, needs_return: bool = True
    ) -> None:
        """Call `end(uncaught_exception, is_clean_exit)` when the interpreter exits.

        Args:
            needs_return: without an exit code, the exit is clean only if `frame` has returned.
        """
        pid = os.getpid()
        earlier = uncaught()
        num_codes = len(EXIT_CODES)

        def at_exit() -> None:
            if os.getpid() != pid:  # a loader's forks inherit this call
                return
            error = None if uncaught() is earlier else uncaught()
            codes = EXIT_CODES[num_codes:]
            has_returned = not needs_return or _instruction(self.frame).startswith("RETURN")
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
        """Unregister the exit callback, which would keep the run's model in memory."""
        self._calls.pop_all()
        self.frame = None


def call_at_exit(end: Callable[[bool], None]) -> None:
    """Call `end(has_ended_well)` at the exit of a program whose run is over.

    No other site depends on it any more, so a doubtful end counts as good, as by
    `raise SystemExit(main())`.
    """
    handler = ExitHandler()
    handler.register(lambda _, is_clean: end(is_clean), needs_return=False)


class Loop(Iterator[int]):
    """The iterator that `Run.steps` and `Run.epochs` return.

    A `break` closes it, even if a generator such as a progress bar wraps it.
    """

    def __init__(self, passes: Generator[int], handler: ExitHandler) -> None:
        next(passes)  # starts the run, so that the program can read its position
        self._passes = passes
        self._handler = handler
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
        """Close the underlying generator, which ends the iteration."""
        self._passes.close()

    def _for_wrapper(self) -> Iterator[int]:
        """Iterate for a wrapping generator, such as tqdm's, and close this loop at a `break`."""
        try:
            yield from iter(self.__next__, None)
        except GeneratorExit:
            frame = _program_frame() if is_left_by_break() else None
            if frame is not None:
                variables = *frame.f_locals.values(), *frame.f_globals.values()
                if not any(value is self for value in variables):  # or a later loop may continue it
                    self._was_left = True
                    self.close()
            raise
