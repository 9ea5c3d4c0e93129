"""A host's disk as a holder of files (`runtime.transfer.files`), over a login of its own."""

import asyncio
import json
import shlex
import subprocess
import threading
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue

from gossamer.launch.ssh.host import pieces
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.login import shell_on
from gossamer.launch.ssh.node import Node
from gossamer.runtime.transfer.files import Piece

_RUN_FIRST_LINE = "import json; exec(json.loads(input()))"  # any login shell can pass this on


class HostDisk:
    """Reads files by their paths below Gossamer's folder on a node's host, until `close`."""

    ahead_bytes = 3 << 20  # fills the 2 MiB that ssh keeps in flight

    def __init__(self, node: Node) -> None:
        assert node.about
        words = [node.about["python"], "-IS", "-c", _RUN_FIRST_LINE, node.about["root"], MARK]
        self._ssh = subprocess.Popen(
            [*shell_on(node.host), shlex.join(words)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        self._asked: SimpleQueue[tuple[int, Future[bytes]] | None] = SimpleQueue()
        self._write(Path(pieces.__file__).read_text("utf-8"))
        threading.Thread(target=self._receive, daemon=True).start()

    async def read(self, name: str, piece: Piece) -> bytes:
        """Return a range of a file; fewer bytes once the connection has ended."""
        answer = Future[bytes]()
        self._asked.put((piece.size, answer))
        self._write([name, piece.offset, piece.size])
        return await asyncio.wrap_future(answer)

    def close(self) -> None:
        """End the login."""
        assert self._ssh.stdin
        self._asked.put(None)
        self._ssh.kill()
        self._ssh.wait()
        with suppress(OSError):
            self._ssh.stdin.close()

    def _write(self, value: object) -> None:
        assert self._ssh.stdin
        with suppress(OSError):  # `_receive` finds that it has ended
            self._ssh.stdin.write(f"{json.dumps(value)}\n".encode())
            self._ssh.stdin.flush()

    def _receive(self) -> None:
        assert self._ssh.stdout
        with self._ssh.stdout as output:
            for line in output:  # a login shell may print anything
                if line.endswith(f"{MARK}\n".encode()):
                    break
            for size, answer in iter(self._asked.get, None):
                content = output.read(size)
                if answer.set_running_or_notify_cancel():
                    answer.set_result(content)
