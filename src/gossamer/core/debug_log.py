"""The debug log. An environment variable sets its level, as that reaches programs and ranks."""

import logging
import os
import re

from gossamer.core.shell import printable
from gossamer.errors import ConfigError

LOG_VARIABLE = "GOSSAMER_LOG"
_LEVELS = ("debug", "info", "warning")
_FORMAT = "%(asctime)s %(levelname)s %(name)s[%(process)d]: %(message)s"


class PrintableFormatter(logging.Formatter):
    """A formatter that escapes the control characters of paths and names."""

    def format(self, record: logging.LogRecord) -> str:
        return printable(super().format(record), keep="\n\t")


def start_debug_log() -> None:
    """Log to stderr at the level of `LOG_VARIABLE`, if that is set. Raises `ConfigError`."""
    if not (level := os.environ.get(LOG_VARIABLE)):
        return
    if level.lower() not in _LEVELS:
        raise ConfigError(f"{LOG_VARIABLE} is {level!r}; unset it, or choose {', '.join(_LEVELS)}")
    logger = logging.getLogger("gossamer")
    logger.setLevel(level.upper())
    if not logger.hasHandlers():  # else the program has chosen where its log goes
        handler = logging.StreamHandler()
        handler.setFormatter(PrintableFormatter(_FORMAT))
        logger.addHandler(handler)
        logger.propagate = False  # a later root handler would repeat each line


def is_debug_line(line: str) -> bool:
    """Return whether a line of a process's output is there only because of the debug log."""
    return re.search(r" (DEBUG|INFO) gossamer[\w.]*\[\d+\]: ", line) is not None
