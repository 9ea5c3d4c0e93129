"""Gossamer's folder on a host, and the locks and small files in it.

Each node has the folder ROOT/PROJECT/RUN/NODE in the user's home.
"""

import fcntl
import socket
from pathlib import Path
from typing import IO

ROOT = "gossamer-runs"
CODE = "code"  # in a site's folder: its copy of the working folder
LOG = "console.log"  # in a node's folder
HOST_NAME = socket.gethostname()  # in file names, as hosts may share their home


def root() -> Path:
    """Return Gossamer's folder, which may not exist yet."""
    return Path.home() / ROOT


def make_root() -> Path:
    """Return Gossamer's folder, which only its owner may enter."""
    root().mkdir(mode=0o700, exist_ok=True)
    return root()


def try_lock(path: Path) -> IO[bytes] | None:
    """Return a file that holds the lock until it is closed; None if another has the lock."""
    file = path.open("ab")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    return file
