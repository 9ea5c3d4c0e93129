"""The download of a run's results, in which equal tensors cross a link only once.

A program saves the same weights that the run delivers, under other names and in other formats. So
a file whose tensors have come already is first drafted from those. rsync then takes the draft for
an interrupted copy: it fetches what differs, and checks the whole.

A large file that several hosts have comes from all of them at once (`parallel_fetch`).
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from gossamer.errors import RunFailed
from gossamer.launch.ssh import transfer
from gossamer.launch.ssh.host import file_lists, storage
from gossamer.launch.ssh.host.file_lists import FileOutline
from gossamer.launch.ssh.login import ConnectionLost, LoginRefused
from gossamer.launch.ssh.node import Node, failures_of, persistently, times_since_end_s
from gossamer.launch.ssh.parallel_fetch import Copy, fetch_in_parallel
from gossamer.notices import notify
from gossamer.report import bill
from gossamer.utils.limits import LOGINS_AT_ONCE, PARALLEL_FETCH_BYTES_MIN
from gossamer.utils.units import format_bytes

_ANNOUNCED_BYTES_MIN = 100_000_000
_BLOCK_BYTES = 1 << 20
FROM_OTHERS = (
    "The results come from the other hosts, without what only its program has saved, also by "
    "`run.keep_model()`. If it returns, `gossamer stop` fetches that"
)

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
        num_bytes: that had to cross a link so far.
    """

    def __init__(self, nodes: Sequence[Node] = (), *, retries: bool = True) -> None:
        self.nodes = list(nodes)
        self._retries = retries
        self.num_bytes = 0
        self._held: dict[str, tuple[Path, int]] = {}  # by fingerprint: a file here, and an offset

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
        missing = {}
        for name, outline in sorted(outlines.items()):
            check_inside(node, name)
            if _is_current(target / name, outline):
                self._note(target / name, outline)
            else:
                missing[name] = outline
        self._announce(node, target, missing)
        while missing:
            batch = self._next_batch(missing)
            self._fetch_batch(node, source, target, batch, other_copy)
            missing = {name: outline for name, outline in missing.items() if name not in batch}

    def _announce(self, node: Node, target: Path, files: Mapping[str, FileOutline]) -> None:
        distinct = _without_links(files).values()
        total_bytes = sum(outline["size"] for outline in distinct)
        if total_bytes < _ANNOUNCED_BYTES_MIN:
            return
        new_bytes = self._new_bytes(distinct)
        text = f"{node.host}: fetching {format_bytes(new_bytes)} into {target}"
        if new_bytes < total_bytes:
            text += f"; another {format_bytes(total_bytes - new_bytes)} are equal to what is here"
        notify("copying", text, severity="info")

    def _new_bytes(self, files: Iterable[FileOutline]) -> int:
        """Return the bytes of these files, without the parts that are here or in an earlier one."""
        known = set(self._held)
        num_bytes = 0
        for outline in files:
            parts = outline["parts"]
            num_bytes += outline["size"] - sum(size for _, size, mark in parts if mark in known)
            known.update(mark for _, _, mark in parts)
        return num_bytes

    def _next_batch(self, missing: Mapping[str, FileOutline]) -> dict[str, FileOutline]:
        """Return the files that need not wait for a part of another, with their hard links."""
        coming: set[str] = set()
        inodes = set()
        for outline in _without_links(missing).values():
            new = {mark for _, _, mark in outline["parts"]}.difference(self._held)
            if coming.isdisjoint(new):
                coming |= new
                inodes.add(outline["inode"])
        return {name: outline for name, outline in missing.items() if outline["inode"] in inodes}

    def _fetch_batch(
        self,
        node: Node,
        source: str,
        target: Path,
        batch: Mapping[str, FileOutline],
        other_copy: OtherCopy,
    ) -> None:
        distinct = _without_links(batch)
        total_bytes = 0
        for name, outline in distinct.items():
            self._draft(transfer.partial_of(target / name), outline)
            links = (link for link in batch if batch[link]["inode"] == outline["inode"])
            copies = [Copy(node, f"{source}/{name}"), *filter(None, map(other_copy, links))]
            _fetch_from_all(_one_on_each_host(copies), target / name, outline)
            if not _is_current(target / name, outline):
                total_bytes += outline["size"]
        transfer.fetch(node, source, target, files=list(batch), total_bytes=total_bytes)
        self.num_bytes += self._new_bytes(distinct.values())
        for name, outline in distinct.items():
            self._note(target / name, outline)

    def _note(self, path: Path, outline: FileOutline) -> None:
        for offset, _, mark in outline["parts"]:
            self._held[mark] = path, offset

    def _draft(self, draft: Path, outline: FileOutline) -> None:
        """Write the parts of a file that are here to their places, and leave the rest empty."""
        known = [part for part in outline["parts"] if part[2] in self._held]
        if not known:
            return
        with suppress(OSError):  # rsync fetches what is missing, or reports the full disk
            draft.parent.mkdir(parents=True, exist_ok=True)
            draft.touch()
            with draft.open("r+b") as file:
                file.truncate(outline["size"])
                for offset, size, mark in known:
                    file.seek(offset)
                    _copy_part(*self._held[mark], size, file)


def check_inside(node: Node, name: str) -> None:
    """Raise `RunFailed` if a name that a host has given leads out of its folder."""
    if Path(name).is_absolute() or ".." in Path(name).parts:
        raise RunFailed(f"{node.label}: names a file outside its run's folder: {name!r}")


def _one_on_each_host(copies: Iterable[Copy]) -> list[Copy]:
    by_host: dict[str, Copy] = {}
    for copy in copies:
        by_host.setdefault(copy.node.host, copy)
    return list(by_host.values())[:LOGINS_AT_ONCE]


def _fetch_from_all(copies: Sequence[Copy], path: Path, outline: FileOutline) -> None:
    """Fetch a large file of which nothing is here; it stays a draft if the copies differ."""
    draft = transfer.partial_of(path)
    size = outline["size"]
    if len(copies) == 1 or size < PARALLEL_FETCH_BYTES_MIN or os.path.lexists(draft):
        return
    progress = transfer.Progress(f"fetching {path.name} from {len(copies)} hosts", size)
    with suppress(OSError, ConnectionLost), progress:  # rsync follows, and reports a true fault
        draft.parent.mkdir(parents=True, exist_ok=True)
        if fetch_in_parallel(copies, draft, size, progress):
            os.utime(draft, (outline["modified_s"], outline["modified_s"]))
            draft.replace(path)
            draft.parent.rmdir()


def _copy_part(source: Path, offset: int, size: int, target: BinaryIO) -> None:
    with suppress(FileNotFoundError), source.open("rb") as file:  # such as a damaged checkpoint
        file.seek(offset)
        for start in range(0, size, _BLOCK_BYTES):
            target.write(file.read(min(_BLOCK_BYTES, size - start)))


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
