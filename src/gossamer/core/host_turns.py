"""Turns among one user's processes on a machine, for work that the first does for all."""

import fcntl
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Event

_POLL_S = 0.05


@contextmanager
def in_turn(name: str, patience_s: float) -> Iterator[None]:
    """Run a block when no other process is in one of this name.

    A turn only saves work. So the block also runs after `patience_s`, and where there is no lock.
    """
    with ExitStack() as stack:
        with suppress(OSError):
            path = Path(tempfile.gettempdir(), f"gossamer-{name}-{os.getuid()}.lock")
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            stack.callback(os.close, descriptor)
            for _ in range(round(patience_s / _POLL_S)):
                if _try_lock(descriptor):
                    break
                Event().wait(_POLL_S)
        yield


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)  # which a fork does not inherit
    except BlockingIOError, PermissionError:
        return False
    return True
