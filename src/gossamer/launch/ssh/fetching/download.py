"""The download of a run's results from its hosts, which goes on without those that are lost.

Large files come by `runtime.transfer.files`, with each `HostDisk` as a holder, over a login of its
own. A program saves the same weights that the run delivers, under other names and in other
formats, so most of its pieces are here by then.
rsync follows, for small files, links and permissions, and for files that have changed meanwhile.
"""

import asyncio
import json
import os
import shlex
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import NamedTuple

from gossamer.core.checks import LOGINS_AT_ONCE, PARALLEL_FETCH_BYTES_MIN
from gossamer.errors import CheckpointError, RunFailed
from gossamer.launch.ssh.connection import transfer
from gossamer.launch.ssh.connection.login import ConnectionLost, LoginRefused, shell_on
from gossamer.launch.ssh.connection.node import Node, failures_of, persistently, times_since_end_s
from gossamer.launch.ssh.host import file_lists, pieces, storage
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.host.file_lists import FileOutline
from gossamer.launch.ssh.host.pieces import pieces_of
from gossamer.notices import notify
from gossamer.report import bill
from gossamer.runtime.transfer.files import FileFetcher, Holder, Piece, WantedFile

_RUN_FIRST_LINE = "import json; exec(json.loads(input()))"  # any login shell can pass this on
_LARGE_BYTES = 1 << 18  # smaller files are not worth a further login
FROM_OTHERS = (
    "The results come from the other hosts, without what only its program has saved, also by "
    "`run.keep_model()`. If it returns, `gossamer stop` fetches that"
)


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


class Copy(NamedTuple):
    """A file on a host, by its path in a node's folder."""

    node: Node
    name: str


OtherCopy = Callable[[str], Copy | None]
"""Returns where another node should have the file of this name too, if any."""


@contextmanager
def billed(folder: Path, nodes: Sequence[Node], *, retries: bool = True) -> Iterator[Download]:
    """Yield a download, whose time and bytes then enter the bill of the run in `folder`.

    The time until the nodes' end is left out, as the bill has it already.
    """
    download = Download(nodes, retries=retries)
    began_s = time.monotonic()
    try:
        yield download
    finally:
        if download.num_bytes:
            sites = sum(node.index is not None for node in nodes)
            time_s = min([time.monotonic() - began_s, *times_since_end_s(download.nodes)])
            bill.add_download(folder, sites, time_s, download.num_bytes)


def is_spare(host: str, nodes: Sequence[Node]) -> bool:
    """Return whether a site on another host answers now, and has the finished run's model."""
    answers = []

    def ask(site: Node) -> None:
        if not site.is_connected:
            site.connect()
        answers.append(site.call(storage.has_final_model))

    failures_of(ask, [node for node in nodes if node.index is not None and node.host != host])
    return any(answers)


class Download:
    """Fetches files from any of a run's nodes. Failures raise `RunFailed`.

    Args:
        retries: `attempt` logs in anew if a connection breaks; not while a `Monitor` does that.

    Attributes:
        nodes: without those whose hosts it has given up.
    """

    def __init__(self, nodes: Sequence[Node] = (), *, retries: bool = True) -> None:
        self.nodes = list(nodes)
        self._retries = retries
        self._rsync_bytes = 0
        self._fetcher = FileFetcher()
        self._unread: list[Path] = []  # large files that were here already

    @property
    def num_bytes(self) -> int:
        """The bytes that had to cross a link so far."""
        return self._fetcher.num_bytes + self._rsync_bytes

    def attempt(self, copy: Callable[[Node], None], node: Node) -> bool:
        """Call `copy`; return False if the node's host is lost. Raises `RunFailed` if all are.

        A host that does not answer is waited for, unless it `is_spare`.
        """
        if node not in self.nodes:
            return False
        if not self._retries:
            copy(node)
            return True
        try:
            persistently(copy, node, partial(is_spare, node.host, self.nodes))
        except (ConnectionLost, LoginRefused) as error:
            self.nodes = [other for other in self.nodes if other.host != node.host]
            if not self.nodes:
                raise
            notify("download_failed", f"{error}. {FROM_OTHERS}")
            return False
        return True

    def fetch(
        self,
        node: Node,
        source: str,
        target: Path,
        names: Sequence[str],
        other_copy: OtherCopy = lambda _: None,
    ) -> None:
        """Copy these files in a node's folder `source` to `target`, unless they are there."""
        outlines = node.call(file_lists.outlines, source, list(names))
        for name in outlines:
            check_inside(node, name)
        missing = {
            name: own for name, own in outlines.items() if not _is_current(target / name, own)
        }
        current = {name: own for name, own in outlines.items() if name not in missing}
        self._unread += [target / name for name in _large(current)]
        if not missing:
            return
        copies = {
            name: [Copy(node, f"{source}/{name}"), *_other_copies(name, missing, other_copy)]
            for name in _large(missing)
        }
        with suppress(CheckpointError, OSError):  # rsync goes on, or says why it cannot
            for name in self._draft(node, source, target, copies):
                _adopt_draft(target / name, missing[name])
        distinct = _without_links(missing).items()
        rest = sum(own["size"] for name, own in distinct if not _is_current(target / name, own))
        transfer.fetch(node, source, target, files=list(missing), total_bytes=rest)
        self._rsync_bytes += rest

    def _draft(
        self, node: Node, source: str, target: Path, copies: Mapping[str, Sequence[Copy]]
    ) -> list[str]:
        """Fetch files as `node` has them to where rsync resumes; return those that still exist."""
        if not copies:
            return []
        described = node.call(file_lists.pieces_in, source, list(copies))
        self._read_earlier_files()
        by_host = {copy.node.host: copy.node for each in copies.values() for copy in each}
        with ExitStack() as logins:
            hosts = list(by_host)[:LOGINS_AT_ONCE]
            disks = {host: logins.enter_context(closing(HostDisk(by_host[host]))) for host in hosts}
            files = []
            for name in filter(described.__contains__, copies):
                pieces = [Piece(*piece) for piece in described[name]]
                self._fetcher.note(target / name, pieces)  # an older version, and soon this one
                paths: dict[Holder, str] = {}
                for holder, path in copies[name]:
                    if holder.host in disks:
                        paths.setdefault(disks[holder.host], f"{holder.folder}/{path}")
                files.append(WantedFile(transfer.partial_of(target / name), pieces, paths))
            asyncio.run(self._fetcher.fetch(f"fetching {target} from {', '.join(hosts)}", files))
        return [name for name in copies if name in described]

    def _read_earlier_files(self) -> None:
        """Tell the fetcher of the pieces in the files that an earlier download has brought."""
        while self._unread:
            path = self._unread.pop()
            with suppress(FileNotFoundError):  # such as a damaged checkpoint
                self._fetcher.note(path, (Piece(*piece) for piece in pieces_of(path)))


def check_inside(node: Node, name: str) -> None:
    """Raise `RunFailed` if a name that a host has given leads out of its folder."""
    if Path(name).is_absolute() or ".." in Path(name).parts:
        raise RunFailed(f"{node.label}: names a file outside its run's folder: {name!r}")


def _adopt_draft(path: Path, outline: FileOutline) -> None:
    draft = transfer.partial_of(path)
    os.utime(draft, (outline["modified_s"], outline["modified_s"]))
    draft.replace(path)
    with suppress(OSError):  # it has further drafts
        draft.parent.rmdir()


def _other_copies(name: str, files: Mapping[str, FileOutline], other_copy: OtherCopy) -> list[Copy]:
    """Return the copies on other nodes of a file and its hard links, if they are worth logins."""
    if files[name]["size"] < PARALLEL_FETCH_BYTES_MIN:
        return []
    links = (link for link, own in files.items() if own["inode"] == files[name]["inode"])
    return list(filter(None, map(other_copy, links)))


def _large(files: Mapping[str, FileOutline]) -> list[str]:
    return [name for name, own in _without_links(files).items() if own["size"] >= _LARGE_BYTES]


def _without_links(files: Mapping[str, FileOutline]) -> dict[str, FileOutline]:
    """Return the first name of each file; rsync makes the others hard links to it."""
    first_names: dict[str, str] = {}
    for name, outline in files.items():
        first_names.setdefault(outline["inode"], name)
    return {name: files[name] for name in first_names.values()}


def _is_current(path: Path, outline: FileOutline) -> bool:
    """Return whether a file has come already, by the test that rsync makes."""
    try:
        status = path.lstat()
    except OSError:
        return False
    return (status.st_size, int(status.st_mtime)) == (outline["size"], outline["modified_s"])
