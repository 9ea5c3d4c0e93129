"""Calls the user's event listener in a thread of its own."""

from __future__ import annotations

import logging
import warnings
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from gossamer.runtime.guard.alarms import GUARD_EVENTS, alarm_line

_log = logging.getLogger(__name__)


class ListenerThread:
    """Calls a function with each event, in order.

    The run neither waits for the function nor fails with it: an error is logged, once for each
    type. Warnings are kept in `warnings` as well, for programs without a listener.
    """

    def __init__(self, listener: Callable[[str, dict[str, Any]], None]) -> None:
        self._listener = listener
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gossamer-events")
        self.warnings: deque[str] = deque()
        self._logged: set[type[BaseException]] = set()  # membership tests only

    def __call__(self, kind: str, fields: dict[str, Any]) -> None:
        """Queue an event for the listener. Raises `RuntimeError` after `close`."""
        # These are no faults of the program, so `-W error` must not end it.
        if fields.get("is_bottleneck") or kind == "disk":
            _log.warning("%s", fields["message"])
        elif kind in GUARD_EVENTS:
            _log.warning("%s", alarm_line(kind, fields))
        elif kind == "warning":
            self.warnings.append(fields["message"])
        self._thread.submit(self._listener, kind, fields).add_done_callback(self._log_error)

    def _log_error(self, called: Future[None]) -> None:
        error = called.exception()
        if error is not None and type(error) not in self._logged:
            self._logged.add(type(error))
            _log.warning("`events=` has raised %r; the run continues", error, exc_info=error)

    def pass_warnings_on(self) -> None:
        """Issue the collected warnings, attributed to the caller of this method's caller."""
        while self.warnings:
            warnings.warn(self.warnings.popleft(), stacklevel=3)

    def close(self) -> None:
        """Wait until the listener has been called with all events."""
        self._thread.shutdown(wait=True)
