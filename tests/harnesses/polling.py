"""Polling for a condition: `wait_until` in a thread, and `until` in a coroutine."""

import asyncio
import subprocess
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

PATIENCE_S = 180.0
"""For what happens within a second or two unless the machine is very busy."""

Condition = Callable[[], object]


def _pauses(
    condition: Condition,
    what: str | Callable[[], str] = "a condition",
    *,
    running: Collection[subprocess.Popen[Any]] = (),
    unless: Condition = lambda: False,
    timeout_s: float = PATIENCE_S,
    pause_max_s: float = 0.05,
) -> Iterator[float]:
    """Yield growing pauses until the condition holds. Raises `AssertionError`.

    Args:
        what: what is awaited, or a function that returns the state of things, for the error.
        running: processes whose end fails the wait at once.
        unless: returns a reason to fail at once, such as an unexpected eviction.
    """
    start_s = time.monotonic()
    while True:
        # Before the condition, which a process may fulfil just as it ends.
        ended = [process.args for process in running if process.poll() is not None]
        reason = f"these have ended: {ended}" if ended else unless()
        waited_s = time.monotonic() - start_s
        if condition():
            return
        if reason or waited_s > timeout_s:
            text = what() if callable(what) else what
            raise AssertionError(f"waited in vain ({reason or f'{timeout_s:g} s'}): {text}")
        yield min(0.002 + waited_s / 10, pause_max_s)


def wait_until(condition: Condition, *what: Any, **options: Any) -> None:
    """Block until the condition holds; the arguments are those of `_pauses`."""
    for pause_s in _pauses(condition, *what, **options):
        time.sleep(pause_s)


async def until(condition: Condition) -> None:
    """Let the event loop run until the condition holds."""
    for pause_s in _pauses(condition, pause_max_s=0.005):
        await asyncio.sleep(pause_s)


def wait_for(path: Path, condition: Callable[[str], object], process: subprocess.Popen[Any]) -> str:
    """Return what a process has written to a file, once that text fulfils the condition."""
    wait_until(lambda: condition(path.read_text()), path.read_text, running=[process])
    return path.read_text()
