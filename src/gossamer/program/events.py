"""Keeps a slow or failing `events=` callback from holding up or ending a run.

The callback is called in a background thread, and its exceptions become warnings.
"""

import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from gossamer.notices import Channel, log_notice
from gossamer.runtime.guard.alarms import GUARD_EVENTS, alarm_line


class ListenerThread:
    """Passes a run's events to the user's callback, in order, in a background thread.

    The run neither waits for the callback nor fails with it: each type of exception is reported
    once. Warnings sent to `notices`, the worker's channel for messages to the user, reach the
    callback as "warning" events.
    """

    def __init__(self, listener: Callable[[str, dict[str, Any]], None]) -> None:
        self._listener = listener
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gossamer-events")
        self.notices = Channel()
        self.notices.listener = self
        self._logged: set[type[BaseException]] = set()  # membership tests only

    def __call__(self, kind: str, fields: dict[str, Any]) -> None:
        """Queue an event for the user's callback; after `close` the event is dropped."""
        if kind == "disk":
            log_notice(kind, fields["message"], "info")
        elif kind in GUARD_EVENTS:
            log_notice(kind, alarm_line(kind, fields))
        with suppress(RuntimeError):
            self._thread.submit(self._listener, kind, fields).add_done_callback(self._log_error)

    def _log_error(self, called: Future[None]) -> None:
        error = called.exception()
        if error is not None and type(error) not in self._logged:
            self._logged.add(type(error))
            trace = "".join(traceback.format_exception(error)).rstrip()
            text = f"`events=` has raised {type(error).__name__}; the run continues\n{trace}"
            self.notices.notify("listener_failed", text)

    def close(self) -> None:
        """Wait until the user's callback has received all queued events, and end the thread."""
        self._thread.shutdown(wait=True)
        self.notices.close()
