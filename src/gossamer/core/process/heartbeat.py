"""Heartbeats: the signs by which long work shows that it advances, and so differs from a hang.

A process listens to the thread that copies, computes, saves or loads for it
(`cluster.process.trainer.ProcessProgress.working`). Each PyTorch call that returns there is a beat.
Loops without such calls, as over the blocks of a file, call `beat`.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

_POLL_S = 0.2  # between two checks of a folder
_listener: ContextVar[Callable[[], None] | None] = ContextVar("listener", default=None)


def beat() -> None:
    """Notify the listener of this thread, if it has one, that a piece of work is done."""
    if (listener := _listener.get()) is not None:
        listener()


@contextmanager
def listening(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` at each beat of this thread."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


@contextmanager
def beating_while_written(folder: Path) -> Iterator[None]:
    """Beat whenever the files in `folder` have changed, as another library writes them."""
    listener = _listener.get()
    ended = threading.Event()

    def watch(listener: Callable[[], None]) -> None:
        before: list[tuple[int, int]] = []
        while not ended.wait(_POLL_S):
            with suppress(OSError):  # a file was renamed in this moment
                now = sorted((s.st_size, s.st_mtime_ns) for s in map(Path.stat, folder.rglob("*")))
                if now != before:
                    listener()
                before = now

    if listener is not None:  # never joined: it would hang with the disk
        threading.Thread(target=watch, args=(listener,), name="writing", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
