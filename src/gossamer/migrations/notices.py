"""Notices that give the user of an old name its present one."""

from __future__ import annotations

import functools
import logging

_log = logging.getLogger(__name__)


@functools.cache
def tell(message: str) -> None:
    """Log a message once in this process.

    It is no `warnings.warn`, as programs that turn warnings into errors have to keep working.
    """
    _log.warning("%s", message)
