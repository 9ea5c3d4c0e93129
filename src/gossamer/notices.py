"""Notices: the one way to tell the user about a run."""

from __future__ import annotations

import logging
from typing import Literal

Severity = Literal["info", "warning", "error"]
LEVELS = {"info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

_log = logging.getLogger(__name__)
_log.setLevel(logging.INFO)


def notify(code: str, text: str, *, severity: Severity = "warning") -> None:
    """Tell the user something, from any thread; `code` names the kind of notice in snake_case."""
    _log.log(LEVELS[severity], "%s", text, extra={"notice_code": code})
