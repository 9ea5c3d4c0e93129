"""The lock by which the commands that change one run over SSH take turns."""

import fcntl
from pathlib import Path
from typing import IO

from gossamer.core.files.checkpoint_folders import lock
from gossamer.notices import notify

_FILE = ".hosts.lock"


def lock_run(folder: Path) -> IO[bytes]:
    """Wait until no other command changes a run; return a file that holds the lock until closed."""
    file = (folder / _FILE).open("ab")
    try:
        lock(file.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        text = f"waiting for another command that starts, moves or fetches the run in {folder}"
        notify("run_locked", text, severity="info")
        lock(file.fileno(), fcntl.LOCK_EX)
    return file
