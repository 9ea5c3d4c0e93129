"""Notices: the one way to tell the user about a run.

`notify` logs a notice at once, and hands it to the `Channel` of the worker, syncer or coordinator
for which the calling code runs. From there it reaches the journal and the run's history.
`warnings.warn` is only for a misuse of the API, as scripts switch Python's warnings off.

The severity alone decides what a console shows. Under `gossamer launch` and `gossamer start`, a
"detail" goes to the process's log file instead, unless the user has given `--verbose`. There the
console is the launcher's, so a program's `logging` cannot hide a notice from it.
"""

import functools
import logging
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Literal, NamedTuple

from gossamer.printing import bars_cleared, folded, printable

Severity = Literal["info", "warning", "error"]
Level = Literal["detail", Severity]  # outside its process, a detail has the severity "info"
Notify = Callable[[str, str], None]  # takes a code and a text

DETAILS_VARIABLE = "GOSSAMER_DETAILS"  # the file for details; without one they are shown
CONSOLE_VARIABLE = "GOSSAMER_CONSOLE"  # set for a program whose output a launcher shows
QUIET_S = 60.0  # for so long after a problem was shown, its repeats are only counted
TEXTS_SHOWN = 20  # of one code in that time; further texts count as repeats
FLUSH_EVERY_S = 10.0
CODE_MAX, TEXT_MAX = 64, 1000  # characters that the coordinator takes
NOTICES_KEPT = 200  # for a receiver that comes later
DETAIL_CODES_VARIABLE = "GOSSAMER_DETAIL_CODES"  # notices that a launcher turns into details
_LEVELS = {"warning": logging.WARNING, "error": logging.ERROR}

_log = logging.getLogger(__name__)
_current: ContextVar[Channel | None] = ContextVar("notices", default=None)
_connected: list[Channel] = []


class NoticeRecord(NamedTuple):
    """A notice, or with `repeats` the newest of so many that were not shown."""

    code: str
    text: str
    severity: Severity = "warning"
    repeats: int = 0

    def shortened(self) -> NoticeRecord:
        """Return the notice within the limits of the coordinator's messages."""
        text = printable(self.text.partition("\nTraceback")[0])  # a site's code stays there
        cut = text if len(text) <= TEXT_MAX else text[: TEXT_MAX - 3] + "..."
        return self._replace(code=self.code[:CODE_MAX], text=cut)

    def event(self) -> tuple[str, dict[str, Any]]:
        """Return the kind and the fields of this notice as an event."""
        fields: dict[str, Any] = {"message": self.text, "code": self.code}
        fields["severity"] = self.severity
        if self.repeats:
            fields["repeats"] = self.repeats
        if self.code == "advice":
            fields["is_bottleneck"] = True
        return "note" if self.severity == "info" else "warning", fields


def notify(code: str, text: str, *, severity: Level = "warning") -> None:
    """Tell the user something, from any thread.

    Args:
        code: the kind of notice in snake_case, without values: problems are counted by it.
        severity: a "detail" is routine in a healthy run; "info" needs no action, as with a wait;
            with "error" work or results are being lost.
    """
    if (channel := current_channel()) is None:
        log_notice(code, text, severity)
    else:
        channel.notify(code, text, severity=severity)


notify_once = functools.cache(notify)
"""`notify` for code that runs again and again, such as the check of a setting."""


def current_channel() -> Channel | None:
    """Return the calling code's channel; for a thread without one, the process's only one."""
    if (own := _current.get()) is not None and not own.is_closed:
        return own
    connected = list(_connected)
    return connected[0] if len(connected) == 1 and connected[0].takes_strays else None


class Channel:
    """The notices of one worker, syncer, coordinator or command; a process may hold several.

    Args:
        inherits: begin with the calling code's notices so far, such as those on its recipe.
        takes_strays: it may get the notices of threads without a channel, such as a user's.
    """

    def __init__(self, *, inherits: bool = False, takes_strays: bool = True) -> None:
        self.takes_strays = takes_strays
        earlier = _current.get() if inherits else None
        self._kept: deque[NoticeRecord] = deque(earlier._kept if earlier else (), NOTICES_KEPT)
        self._lock = threading.RLock()  # a signal's handler may notify too
        self._shown: dict[str, dict[str, float]] = {}  # the time, by code and text
        self._repeats: dict[str, NoticeRecord] = {}  # by code, since `flush`
        self._receiver: Callable[[NoticeRecord], object] | None = None
        self._flushed_s = time.monotonic()
        self.is_closed = False
        self.listener: Callable[[str, dict[str, Any]], None] = lambda kind, fields: None
        """Gets a "warning" event for each problem that is shown."""
        self.on_info: Callable[[NoticeRecord], None] = lambda notice: None
        """Gets each notice of the severity "info", but no details."""

    def enter(self) -> None:
        """Take the notices of this thread or task from now on, and of the tasks that it starts."""
        _current.set(self)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Take the notices of a block, and of the tasks that it starts."""
        earlier = _current.get()
        self.enter()
        try:
            yield
        finally:
            _current.set(earlier)

    def close(self) -> None:
        """Release the threads that have entered."""
        self.is_closed = True
        self._kept.clear()
        self.listener = lambda kind, fields: None

    @contextmanager
    def connected(self, receiver: Callable[[NoticeRecord], object]) -> Iterator[None]:
        """Pass the notices so far to `receiver`, and then each new one in its own thread."""
        with self._lock:
            self._receiver, kept = receiver, list(self._kept)
            self._kept.clear()
        _connected.append(self)
        try:
            for notice in kept:
                receiver(notice)
            yield
        finally:
            _connected.remove(self)
            self._receiver = None

    def notify(self, code: str, text: str, *, severity: Level = "warning") -> None:
        """Log a notice and pass it on, or count it as a repeat."""
        notice = NoticeRecord(code, text, "info" if severity == "detail" else severity)
        with self._lock:
            if notice.severity != "info" and self._is_repeat(notice):
                repeats = self._repeats.get(code, notice).repeats + 1
                self._repeats[code] = notice._replace(repeats=repeats)
                return
            if (receiver := self._receiver) is None:
                self._kept.append(notice)
        log_notice(code, text, severity)
        if receiver is not None:
            receiver(notice)
        if notice.severity != "info":
            self.listener(*notice.event())
        elif severity == "info":
            self.on_info(notice)

    def flush_if_due(self) -> None:
        """Call `flush`, unless that was done a few seconds ago."""
        if time.monotonic() - self._flushed_s >= FLUSH_EVERY_S:
            self._flushed_s = time.monotonic()
            self.flush()

    def flush(self) -> None:
        """Pass the counted repeats to the receiver, if there is one."""
        with self._lock:
            if (receiver := self._receiver) is None:
                return
            repeats, self._repeats = self._repeats, {}
        for notice in repeats.values():
            receiver(notice)

    def _is_repeat(self, notice: NoticeRecord) -> bool:
        now_s = time.monotonic()
        earlier = self._shown.get(notice.code, {})
        shown = {text: at_s for text, at_s in earlier.items() if now_s - at_s < QUIET_S}
        if notice.text in shown or len(shown) >= TEXTS_SHOWN:
            return True
        self._shown[notice.code] = shown | {notice.text: now_s}
        return False


def channel_initializer() -> Callable[[], object]:
    """Return the function by which a new thread enters the calling code's channel."""
    return functools.partial(_current.set, _current.get())


class StderrHandler(logging.Handler):
    """Prints the notices of a program that has not set up `logging`."""

    def emit(self, record: logging.LogRecord) -> None:
        # No stderr, the end of `| tee log`, or a signal during a write must not end a run.
        with suppress(AttributeError, OSError, RuntimeError, ValueError):
            line = f"{getattr(record, 'notice_label', '')}{record.getMessage()}"
            sys.stderr.write(folded(line, sys.stderr) + "\n")


_STDERR = StderrHandler()


def hides_details() -> bool:
    """Return whether this process's details go to a file, and not to its console."""
    return bool(os.environ.get(DETAILS_VARIABLE))


def is_left_to_launcher(code: str) -> bool:
    """Return whether this process's launcher has made a detail of the notices with a code."""
    return code in os.environ.get(DETAIL_CODES_VARIABLE, "").split()


@contextmanager
def details_to(log: Path | None) -> Iterator[None]:
    """Write the details of a block to `log`; with None, show them.

    The `Program`s that the block starts do the same, each with its own log.
    """
    earlier = os.environ.get(DETAILS_VARIABLE, "")
    os.environ[DETAILS_VARIABLE] = str(log.absolute()) if log else ""
    try:
        yield
    finally:
        os.environ[DETAILS_VARIABLE] = earlier


def show_detail(text: str, show: Callable[[str], object]) -> None:
    """Append a routine line to the file for details; without such a file, pass it to `show`."""
    if path := os.environ.get(DETAILS_VARIABLE):
        # A container or another node may lack the file's folder.
        with suppress(OSError), Path(path).open("a", encoding="utf-8") as file:
            file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {printable(text)}\n")
            return
    show(text)


def log_notice(code: str, text: str, severity: Level = "warning") -> None:
    """Only log a notice: for what reaches the journal as an event of its own kind."""
    if severity == "detail":
        show_detail(text, functools.partial(log_notice, code, severity="info"))
        return
    if severity != "error" and is_left_to_launcher(code):
        show_detail(text, lambda _: None)
        return
    level = _LEVELS.get(severity, logging.INFO)
    has_launcher = bool(os.environ.get(CONSOLE_VARIABLE))
    least = max(level, logging.WARNING)  # the default level must hide no wait
    is_logged = _log.isEnabledFor(least)
    label = "" if severity == "info" else f"{severity}: "
    extra = {"notice_code": code, "notice_label": label}
    text = printable(text, keep="\n\t")
    record = _log.makeRecord(_log.name, level, __file__, 0, text, (), None, extra=extra)
    if has_launcher and least >= (_log.level or logging.getLogger("gossamer").level):
        with bars_cleared():
            _STDERR.handle(record)
        for handler in _handlers_off_console(_log) if is_logged else ():
            if level >= handler.level:
                handler.handle(record)
    elif is_logged:
        with bars_cleared():
            (_log if _log.hasHandlers() else _STDERR).handle(record)


def _handlers_off_console(logger: logging.Logger) -> Iterator[logging.Handler]:
    """Yield the handlers of a logger's records, without those that would print them again."""
    console = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    for handler in logger.handlers:
        if not (isinstance(handler, logging.StreamHandler) and handler.stream in console):
            yield handler
    if logger.propagate and logger.parent is not None:
        yield from _handlers_off_console(logger.parent)
