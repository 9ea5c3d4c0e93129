"""Gossamer's folder on a host, and the locks and small files in it.

Each node has the folder ROOT/PROJECT/RUN/NODE in the user's home.
"""

import fcntl
import os
import socket
from pathlib import Path
from typing import IO

ROOT = "gossamer-runs"
CODE = "code"  # in a site's folder: its copy of the working folder
LOG = "console.log"  # in a node's folder
LOCK = "lock"  # in a node's folder: held while it runs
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


def wait_for_lock(path: Path) -> IO[bytes]:
    """Return a file that holds the lock until it is closed."""
    file = path.open("ab")
    fcntl.flock(file, fcntl.LOCK_EX)
    return file


def write_private(path: Path, text: str) -> None:
    """Write a file that only its owner may read; a crash leaves the old content or the new."""
    temporary = path.with_name(f".{path.name}.partial")
    temporary.unlink(missing_ok=True)
    temporary.touch(0o600)
    with temporary.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
