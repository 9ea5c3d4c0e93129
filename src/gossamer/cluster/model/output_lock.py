"""The lock by which sites on one disk take turns in a Trainer's `output_dir`."""

import fcntl
import time
from typing import IO

from gossamer.notices import notify

_PATIENCE_S = 60.0


def lock_output(file: IO[str]) -> None:
    """Wait for the lock on an open file, and explain a long wait."""
    tell_at_s = time.monotonic() + _PATIENCE_S
    while True:
        try:
            return fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(0.05)
        except OSError as error:
            text = f"cannot lock {file.name} ({error}), so each site needs its own `output_dir`"
            return notify("output_not_locked", text, severity="info")
        if time.monotonic() > tell_at_s:
            tell_at_s += 10 * _PATIENCE_S
            text = f"waiting for another site to finish saving: it holds {file.name}"
            notify("output_is_locked", text, severity="info")
