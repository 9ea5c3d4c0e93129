"""The way home of what programs and trackers write on the hosts.

TensorBoard's files come while the run trains, and the programs' outputs at its end. All else that
only a host has comes before `gossamer clean` removes it there.
"""

import base64
import threading
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from gossamer.errors import RunFailed
from gossamer.launch.ssh.connection.node import Node
from gossamer.launch.ssh.fetching.download import Download, check_inside
from gossamer.launch.ssh.fetching.results import ending_of
from gossamer.launch.ssh.host import code_copy, file_lists
from gossamer.launch.ssh.host.folders import CODE
from gossamer.notices import notify, notify_once

FILES = "files"
PAUSE_S = 10.0


def fetch_outputs(folder: Path, sites: list[Node], download: Download) -> bool:
    """Copy the programs' own files here; return whether there are any.

    If any sites have trained to the run's end, only theirs count: one that has left earlier may
    have saved its own older weights. Of files with one name, the first site's counts. See
    `fetch_missing` for the others.
    """
    finished: list[Node] = []
    fetched: set[str] = set()

    def ask(site: Node) -> None:
        if ending_of(site) == "finished":
            finished.append(site)

    def fetch(site: Node) -> None:
        files = set(site.call(code_copy.outputs)) - fetched
        download.fetch(site, CODE, folder / FILES, sorted(files))
        fetched.update(files)

    for site in sites:
        download.attempt(ask, site)
    for site in finished or sites:
        download.attempt(fetch, site)
    return bool(fetched)


def fetch_missing(folder: Path, node: Node, *, with_checkpoints: bool = True) -> None:
    """Fetch a node's user files that are not in the run's `folder`. Raises `RunFailed`.

    If another file has the name already, the node's goes below a folder with the node's name.
    """
    missing = defaultdict(list)
    for name, digest in node.call(file_lists.user_file_digests, with_checkpoints).items():
        source, target, inner = _way_of(folder, node, name)
        here = target / inner
        if here.is_file() and file_lists.digest_of(here) == digest:
            continue
        if here.exists() and source == CODE and not file_lists.is_event_file(name):
            target = folder / node.name / FILES
        missing[source, target].append(inner)
    for (source, target), names in missing.items():
        target.mkdir(parents=True, exist_ok=True)
        Download().fetch(node, source, target, names)
        text = f"{node.host}: {len(names)} of its files were only there, and are now in {target}"
        notify("files_fetched", text, severity="info")


class EventFiles:
    """Appends the nodes' new events to their copies in a run's `folder`, from a thread.

    rsync would need a login each time, and would replace the files that TensorBoard holds open.
    """

    def __init__(self, folder: Path, nodes: list[Node]) -> None:
        self._folder = folder
        self._known_bytes: dict[Node, dict[str, int]] = {node: {} for node in nodes}
        self._is_closed = threading.Event()
        self._writing = threading.Lock()
        threading.Thread(target=self._keep_fetching, daemon=True).start()

    def close(self) -> None:
        """Write no more, without waiting for a host."""
        with self._writing:
            self._is_closed.set()

    def _keep_fetching(self) -> None:
        while not self._is_closed.wait(PAUSE_S):
            for node, known_bytes in self._known_bytes.items():
                with suppress(RunFailed):  # the monitor tells of a lost host
                    self._fetch(node, known_bytes)

    def _fetch(self, node: Node, known_bytes: dict[str, int]) -> None:
        for name, encoded in node.call(file_lists.new_events, known_bytes).items():
            _, target, inner = _way_of(self._folder, node, name)
            try:
                known_bytes[name] = self._write(target / inner, known_bytes.get(name, 0), encoded)
            except OSError as error:
                notify_once("download_failed", f"{target} lacks new events: {error.strerror}")

    def _write(self, path: Path, offset: int, encoded: str) -> int:
        """Write a part of a file, and return the offset of the first byte that it lacks."""
        with self._writing:
            if self._is_closed.is_set():
                return offset
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            with path.open("r+b") as file:
                file.seek(offset)
                file.write(base64.b64decode(encoded))
            return path.stat().st_size


def _way_of(folder: Path, node: Node, name: str) -> tuple[str, Path, str]:
    """Return a user file's folder in the node's, that on this machine, and its name in both."""
    source, _, inner = name.partition("/")
    check_inside(node, inner)
    is_tracked = source == "run" and inner.partition("/")[0] in file_lists.TRACKER_FOLDERS
    return source, folder if is_tracked else folder / FILES, inner
