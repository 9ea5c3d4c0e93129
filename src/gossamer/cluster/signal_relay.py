"""Carries a launcher's signals past wrappers, to the processes that have joined a run.

At SIGTERM a shell script dies without passing it on, and torchrun kills its ranks 30 s later. So
joined processes connect to a socket of their reaper, which also tells it when they have ended. They
need not be its descendants, as below `srun`, and one rank on its machine ends the whole site.
"""

import os
import socket
import struct
import sys
import tempfile
import threading
from contextlib import suppress
from functools import cache
from pathlib import Path

RELAY_VARIABLE = "GOSSAMER_SIGNALS"
_IS_LINUX = sys.platform == "linux"


class SignalRelay:
    """The reaper's end; its program needs `name` in `RELAY_VARIABLE`.

    Attributes:
        joined: a connection for each joined process that has not ended.
        sent: the newest signal's number; empty before the first.
    """

    def __init__(self) -> None:
        self.name = f"gossamer-{os.urandom(8).hex()}"
        self.joined: set[socket.socket] = set()
        self.sent = b""
        self._listener = socket.create_server(_address(self.name), family=socket.AF_UNIX)

    def serve(self) -> None:
        """Take connections for as long as this process lives."""
        while True:
            line = self._listener.accept()[0]
            if _is_of_this_user(line):
                self.joined.add(line)
                threading.Thread(target=self._hold, args=[line], daemon=True).start()
            else:
                line.close()

    def send(self, number: int) -> None:
        """Signal the joined processes, and those that join later."""
        self.sent = bytes([number])
        for line in list(self.joined):
            with suppress(OSError):  # it has ended in this moment
                line.send(self.sent)

    def close(self) -> None:
        """Remove the socket's file, if it has one."""
        if not _IS_LINUX:
            Path(_address(self.name)).unlink(missing_ok=True)

    def _hold(self, line: socket.socket) -> None:
        with line, suppress(OSError):
            line.send(self.sent)
            line.recv(1)
        self.joined.discard(line)


def follow_relay() -> None:
    """Receive the reaper's signals until this process ends, if it has a reaper on this machine."""
    if name := os.environ.get(RELAY_VARIABLE):
        _follow(name, os.getpid())


@cache
def _follow(name: str, pid: int) -> None:
    def receive() -> None:
        with line, suppress(OSError):  # on another node, or in a container: wrappers must do
            line.connect(_address(name))
            while number := line.recv(1):
                os.kill(pid, number[0])

    line = socket.socket(socket.AF_UNIX)
    os.register_at_fork(after_in_child=line.close)  # the reaper shall not wait for a loader
    threading.Thread(target=receive, name="gossamer-signals", daemon=True).start()


def _address(name: str) -> str:
    """Return the socket's address; Linux needs no file for it, and so no room on a disk."""
    return f"\0{name}" if _IS_LINUX else str(Path(tempfile.gettempdir(), name))


def _is_of_this_user(line: socket.socket) -> bool:
    if not _IS_LINUX:
        return True  # by the file's permissions
    _, user, _ = struct.unpack("3I", line.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return user in (0, os.getuid())
