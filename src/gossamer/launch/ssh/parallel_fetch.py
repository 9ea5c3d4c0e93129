"""The fetch of one large file from all hosts that have it, as each has a link of its own.

Each host is asked for the next missing piece whenever it has sent one. The last pieces are asked of
several hosts, so that a slow or lost one holds nothing up.
"""

import json
import math
import shlex
import subprocess
import threading
from collections import OrderedDict
from collections.abc import Generator, Sequence
from contextlib import ExitStack, closing, suppress
from io import BufferedReader
from multiprocessing.pool import ThreadPool
from pathlib import Path
from queue import SimpleQueue
from typing import NamedTuple

from gossamer.launch.ssh.host import pieces
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.host.pieces import PIECE_BYTES
from gossamer.launch.ssh.login import ConnectionLost, shell_on
from gossamer.launch.ssh.node import Node
from gossamer.launch.ssh.transfer import Progress

_ASKED_AHEAD = 3  # pieces, which fill the 2 MiB that ssh keeps in flight
_RUN_FIRST_LINE = "import json; exec(json.loads(input()))"  # any login shell can pass this on


class Copy(NamedTuple):
    """A file on a host, by its path in a node's folder."""

    node: Node
    name: str


class _Piece(NamedTuple):
    number: int
    content: bytes
    digest: bytes


def fetch_in_parallel(copies: Sequence[Copy], target: Path, size: int, progress: Progress) -> bool:
    """Write a file's pieces to `target`, and return whether that then equals the first copy.

    Raises `RunFailed` if the first copy's host is lost, or all are; and `OSError` for a full disk.
    """
    original = copies[0]
    digests: dict[int, bytes] = {}
    with ThreadPool(1) as pool, target.open("wb") as file:
        expected = pool.apply_async(original.node.call, [pieces.checksum, original.name])
        with closing(_pieces_of(copies, size)) as arriving:
            for piece in arriving:
                file.seek(piece.number * PIECE_BYTES)
                file.write(piece.content)
                digests[piece.number] = piece.digest
                progress.moved_bytes += len(piece.content)
        checksum: str = expected.get()
    return pieces.combined(digests[number] for number in sorted(digests)) == checksum


def _pieces_of(copies: Sequence[Copy], size: int) -> Generator[_Piece]:
    """Yield each piece of a file once, as it arrives. Raises `ConnectionLost` without any host."""
    missing = OrderedDict.fromkeys(range(math.ceil(size / PIECE_BYTES)))
    arrivals: SimpleQueue[tuple[_Sender, _Piece | None]] = SimpleQueue()

    def ask_for_next(sender: _Sender) -> None:
        number = next(iter(missing))
        missing.move_to_end(number)
        sender.ask(number, min(PIECE_BYTES, size - number * PIECE_BYTES))

    with ExitStack() as stack:
        senders = [stack.enter_context(closing(_Sender(copy, arrivals))) for copy in copies]
        for sender in senders * _ASKED_AHEAD:
            ask_for_next(sender)
        while senders:
            sender, piece = arrivals.get()
            if piece is None:
                senders.remove(sender)
                continue
            if piece.number in missing:
                del missing[piece.number]
                yield piece
            if not missing:
                return
            ask_for_next(sender)
    hosts = ", ".join(copy.node.host for copy in copies)
    raise ConnectionLost(f"{hosts}: the connections have ended before {copies[0].name} has arrived")


class _Sender:
    """A login that sends pieces of a copy. It puts them into `arrivals`, and None if it ends."""

    def __init__(self, copy: Copy, arrivals: SimpleQueue[tuple[_Sender, _Piece | None]]) -> None:
        node = copy.node
        assert node.about
        path = f"{node.about['root']}/{node.folder}/{copy.name}"
        words = [node.about["python"], "-IS", "-c", _RUN_FIRST_LINE, path, MARK]
        self._ssh = subprocess.Popen(
            [*shell_on(node.host), shlex.join(words)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        self._arrivals = arrivals
        self._asked: SimpleQueue[tuple[int, int]] = SimpleQueue()
        self._write(json.dumps(Path(pieces.__file__).read_text("utf-8")))
        threading.Thread(target=self._receive, daemon=True).start()

    def ask(self, number: int, size: int) -> None:
        self._asked.put((number, size))
        self._write(f"{number} {size}")

    def close(self) -> None:
        assert self._ssh.stdin
        self._ssh.kill()
        self._ssh.wait()
        with suppress(OSError):
            self._ssh.stdin.close()

    def _write(self, line: str) -> None:
        assert self._ssh.stdin
        with suppress(OSError):  # `_receive` finds that it has ended
            self._ssh.stdin.write(f"{line}\n".encode())
            self._ssh.stdin.flush()

    def _receive(self) -> None:
        assert isinstance(self._ssh.stdout, BufferedReader)
        with self._ssh.stdout as output:
            for line in output:  # a login shell may print anything
                if line.endswith(f"{MARK}\n".encode()):
                    break
            while output.peek(1):
                number, size = self._asked.get()
                content = output.read(size)
                if len(content) == size:
                    self._arrivals.put((self, _Piece(number, content, pieces.digest_of(content))))
        self._arrivals.put((self, None))
