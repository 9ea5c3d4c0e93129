"""A user's function that hears of events, in a thread of its own."""

from __future__ import annotations

import logging
import warnings
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

_log = logging.getLogger(__name__)


class ListenerThread:
    """Calls a function with each event, in order.

    The run neither waits for it nor ends with it: an error is logged, once of each type. Warnings
    are kept in `warnings` as well, for those who listen to nothing.
    """

    def __init__(self, listener: Callable[[str, dict[str, Any]], None]) -> None:
        self._listener = listener
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gossamer-events")
        self.warnings: deque[str] = deque()
        self._logged: set[type[BaseException]] = set()  # membership tests only

    def __call__(self, kind: str, fields: dict[str, Any]) -> None:
        """Have the function called. Raises `RuntimeError` after `close`."""
        if kind == "warning":
            self.warnings.append(fields["message"])
        self._thread.submit(self._listener, kind, fields).add_done_callback(self._look)

    def _look(self, called: Future[None]) -> None:
        error = called.exception()
        if error is not None and type(error) not in self._logged:
            self._logged.add(type(error))
            _log.warning("`events=` has raised %r; the run goes on", error, exc_info=error)

    def pass_warnings_on(self) -> None:
        """Warn the caller of the method that calls this one."""
        while self.warnings:
            warnings.warn(self.warnings.popleft(), stacklevel=3)

    def close(self) -> None:
        """Wait until the function has heard of everything."""
        self._thread.shutdown(wait=True)
