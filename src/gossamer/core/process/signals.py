"""The signals on which a command saves its state and ends."""

import asyncio
import math
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing import resource_tracker
from types import FrameType

from gossamer.core.units import parse_duration
from gossamer.errors import ConfigError

GRACE_VARIABLE, UNLIMITED = "GOSSAMER_GRACE", "unlimited"
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def grace_period_s() -> float:
    """Return the time from SIGTERM to SIGKILL. Raises `ConfigError`."""
    given = os.environ.get(GRACE_VARIABLE) or "30s"  # as torchrun, Slurm and Kubernetes allow
    with suppress(ValueError):
        if (seconds := math.inf if given == UNLIMITED else parse_duration(given)) >= 0:
            return seconds
    raise ConfigError(
        f"{GRACE_VARIABLE} is {given!r}; set it to the time that your scheduler allows after "
        f"SIGTERM, such as 5min, or to {UNLIMITED}"
    )


@contextmanager
def signals_held_back() -> Iterator[None]:
    """Block signals, also in processes started within, until they `leave_signals_to_parent`.

    Those import PyTorch first, which takes seconds, and Ctrl-C would end them with a traceback.
    """
    resource_tracker.ensure_running()  # its start, else with the first process, lets them through
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def leave_signals_to_parent() -> None:
    """Ignore signals in a process of `multiprocessing`, and end it with the one that started it.

    Ctrl-C reaches all processes of a terminal: each would print a traceback of its own.
    """
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    parent = multiprocessing.parent_process()
    assert parent is not None

    def end_with_parent() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=end_with_parent, daemon=True).start()


@contextmanager
def handling_signals(stop: Callable[[], object], abort: Callable[[], object]) -> Iterator[None]:
    """Call `stop` on Ctrl-C, SIGTERM and SIGHUP, and `abort` on the second of the former two.

    SIGHUP is a terminal that was closed, and may come several times. Where it is ignored already
    (`nohup`) it stays so.
    """
    asked = False

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal asked
        if asked and number != signal.SIGHUP:
            abort()
        else:
            asked = asked or number != signal.SIGHUP
            stop()

    signals = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signals.append(signal.SIGHUP)
    previous = [(number, signal.signal(number, handle)) for number in signals]
    try:
        yield
    finally:
        for number, handler in previous:
            signal.signal(number, handler)


@contextmanager
def signals_call(
    stop: Callable[[], None], *, aborts: bool = True, terminate: Callable[[], None] | None = None
) -> Iterator[None]:
    """Let the signals that stop a command call `stop` in the running loop; see `handling_signals`.

    The second one ends the process at once if it `aborts`. A launched process does not, as it may
    get one signal from the system and one from its launcher. `terminate` takes the place of both
    for SIGTERM, which schedulers send several times.
    """
    loop = asyncio.get_running_loop()

    ask = partial(loop.call_soon_threadsafe, stop)
    with handling_signals(ask, partial(os._exit, 130) if aborts else ask):
        if terminate is not None:
            signal.signal(signal.SIGTERM, lambda *_: loop.call_soon_threadsafe(terminate))
        yield
