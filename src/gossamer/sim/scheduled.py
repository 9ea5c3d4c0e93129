"""Calls that the virtual loop has scheduled, at whole nanoseconds."""

import asyncio
import contextvars
from collections.abc import Callable, Generator
from typing import Any, Protocol

NS_PER_S = 1_000_000_000


def to_ns(seconds: float) -> int:
    """Seconds as the nearest integer number of nanoseconds."""
    return round(seconds * NS_PER_S)


class Scheduler(Protocol):
    """The part of the event loop that scheduled calls use."""

    def schedule(
        self,
        when_ns: int,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> asyncio.TimerHandle:
        """Run `callback(*args)` when the clock shows `when_ns`."""

    def call_soon(
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """Run `callback(*args)` at this instant."""

    def timer_cancelled(self) -> None:
        """Count a timer that will not fire."""


class ScheduledCall(asyncio.TimerHandle):
    """A scheduled call. `_callback` is None once it has run or was cancelled."""

    __slots__ = ()

    def __init__(
        self,
        loop: Scheduler,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: contextvars.Context | None,
        when_ns: int,
    ) -> None:
        self._loop = loop
        self._callback: Callable[..., object] | None = callback
        self._args = args
        self._context = context
        self._when = when_ns  # -1: from call_soon, never in the heap
        self._cancelled = False

    def cancel(self) -> None:
        """Cancel the call; no effect once it has run."""
        if self._callback is None:
            return
        self._callback = None
        self._args = ()
        self._cancelled = True
        if self._when >= 0:
            self._loop.timer_cancelled()

    def cancelled(self) -> bool:
        return self._cancelled

    def when(self) -> float:
        """Seconds of virtual time."""
        return self._when / NS_PER_S

    def __repr__(self) -> str:
        return f"<ScheduledCall when_ns={self._when} callback={self._callback!r}>"


class Sleep:
    """Awaitable timer that wakes its task directly: one event where a future takes two.

    It implements the part of the future protocol that `asyncio.Task` uses.
    """

    __slots__ = (
        "_asyncio_future_blocking",
        "_callback",
        "_cancelled",
        "_handle",
        "_loop",
        "_when_ns",
    )

    def __init__(self, loop: Scheduler, when_ns: int) -> None:
        self._loop = loop
        self._when_ns = when_ns
        self._asyncio_future_blocking = False
        self._cancelled: asyncio.CancelledError | None = None
        self._callback: tuple[Callable[..., object], contextvars.Context | None] | None = None
        self._handle: asyncio.TimerHandle | None = None

    def __await__(self) -> Generator[Any]:
        self._asyncio_future_blocking = True
        yield self

    def get_loop(self) -> Scheduler:
        return self._loop

    def add_done_callback(
        self, callback: Callable[..., object], *, context: contextvars.Context | None = None
    ) -> None:
        self._callback = (callback, context)
        self._handle = self._loop.schedule(self._when_ns, callback, (self,), context)

    def result(self) -> None:
        if self._cancelled is not None:
            raise self._cancelled

    def cancel(self, msg: object = None) -> bool:
        handle, waiting = self._handle, self._callback
        if handle is None or waiting is None or self._cancelled is not None:
            return False
        if handle._callback is None:  # type: ignore[attr-defined]  # it has fired
            return False
        handle.cancel()
        self._cancelled = asyncio.CancelledError() if msg is None else asyncio.CancelledError(msg)
        self._loop.call_soon(waiting[0], self, context=waiting[1])
        return True
