"""The notices of this process, for tests that match their codes."""

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager


class Notices(logging.Handler):
    """The notices that any thread has logged; the fixture `notices` holds those of a test."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        if hasattr(record, "notice_code"):
            self.records.append(record)

    @property
    def codes(self) -> list[str]:
        """The codes of all notices, in order."""
        return [record.notice_code for record in self.records]

    @property
    def problems(self) -> list[str]:
        """The texts of the warnings and errors."""
        return [r.getMessage() for r in self.records if r.levelno >= logging.WARNING]

    def texts(self, code: str) -> list[str]:
        """Return the texts of the notices with this code."""
        return [record.getMessage() for record in self.records if record.notice_code == code]


@contextmanager
def noticed(code: str | None = None, match: str = "") -> Iterator[Notices]:
    """Collect the notices of a block; with `code`, fail unless such a notice matches `match`."""
    found, logger = Notices(), logging.getLogger("gossamer")
    logger.addHandler(found)
    try:
        yield found
    finally:
        logger.removeHandler(found)
    if code is not None:
        seen = [(record.notice_code, record.getMessage()) for record in found.records]
        assert any(re.search(match, text) for text in found.texts(code)), (code, match, seen)
