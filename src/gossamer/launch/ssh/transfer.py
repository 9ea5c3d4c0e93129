"""Copies between this machine and a node's folder, by the system's rsync.

A long copy shows its progress. One that breaks keeps the part that has arrived, so the next
attempt continues there.
"""

import os
import re
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from gossamer.errors import RunFailed
from gossamer.launch.ssh import rsync_filter
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.login import ConnectionLost, shell_on
from gossamer.launch.ssh.node import Node
from gossamer.notices import notify
from gossamer.utils.units import format_bytes, format_duration

PROGRESS_S = 10.0
_PARTS = ".gossamer-partial"
_RSYNC = (
    "rsync",
    "-lptH",
    "--progress",
    f"--partial-dir={_PARTS}",
    f"--exclude={_PARTS}/",  # before the caller's rules, or `--delete` would remove it
    "--blocking-io",
    "--rsh=sh -c 'eval \"$GOSSAMER_RSH\"' sh",  # as rsync splits this option by rules of its own
)
_VANISHED_CODE = 24  # a file was removed during the copy
_BREAK = re.compile(r"connection unexpectedly closed|unexpected end of file|Broken pipe|reset by")
_FULL_DISK = re.compile(r"No space left|quota exceeded")  # which also ends the connection
_PROGRESS = re.compile(r" *(?P<bytes>\d[\d,.]*) +\d+%.*?(?P<end>\(xfe?r#.*)?")


def send(
    node: Node,
    source: Path,
    target: str,
    *flags: str,
    files: Sequence[str] = (),
    total_bytes: int | None = None,
) -> None:
    """Copy a folder, or its `files`, to a folder in the node's. Raises `RunFailed`."""
    progress = Progress(f"{node.host}: sending from {source}", total_bytes)
    _copy(node, [*flags, f"{source.absolute()}/", f"_:{target}/"], files, progress)


def fetch(
    node: Node,
    source: str,
    target: Path,
    *flags: str,
    files: Sequence[str] = (),
    total_bytes: int | None = None,
) -> None:
    """Copy a folder in the node's, or its `files`, to this machine. Raises `RunFailed`."""
    progress = Progress(f"{node.host}: fetching into {target}", total_bytes)
    _copy(node, [*flags, f"_:{source}/", f"{target.absolute()}/"], files, progress)


def partial_of(path: Path) -> Path:
    """Return the file from which the next copy to `path` continues."""
    return path.parent / _PARTS / path.name


def _copy(node: Node, arguments: list[str], files: Sequence[str], progress: Progress) -> None:
    choice = ["--from0", "--files-from=-"] if files else ["-r"]
    with tempfile.TemporaryFile() as names, tempfile.TemporaryFile() as errors:
        names.writelines(os.fsencode(f"./{name}\0") for name in files)
        names.seek(0)
        rsync = subprocess.Popen(
            [*_RSYNC, *choice, *arguments],
            stdin=names,
            stdout=subprocess.PIPE,
            stderr=errors,
            env=os.environ | {"GOSSAMER_RSH": _remote_shell(node)},
            errors="replace",
        )
        with rsync, progress:
            progress.follow(rsync.stdout or ())
        errors.seek(0)
        said = " ".join(errors.read().decode(errors="replace").splitlines()[-6:])
    if rsync.returncode not in (0, _VANISHED_CODE):
        is_break = _BREAK.search(said) and not _FULL_DISK.search(said)
        kind = ConnectionLost if is_break else RunFailed
        raise kind(f"{node.host}: copying has failed: {said}")


class Progress:
    """Tells the user now and then how much a copy has moved, and of how much if that is known."""

    def __init__(self, activity: str, total_bytes: int | None = None) -> None:
        self._total_bytes = total_bytes
        self._activity = activity
        self.moved_bytes = 0
        self._has_ended = threading.Event()

    def __enter__(self) -> Progress:
        threading.Thread(target=self._tell, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()

    def follow(self, lines: Iterable[str]) -> None:
        """Count the bytes in the output of rsync, which has those of one file at a time."""
        of_whole_files = 0
        for line in lines:
            found = _PROGRESS.fullmatch(line.rstrip())
            if found:
                self.moved_bytes = of_whole_files + int(re.sub(r"\D", "", found["bytes"]))
                if found["end"]:
                    of_whole_files = self.moved_bytes

    def _tell(self) -> None:
        began_s = time.monotonic()
        while not self._has_ended.wait(PROGRESS_S):
            notify("copying", self.line(time.monotonic() - began_s), severity="info")

    def line(self, elapsed_s: float) -> str:
        """Return the copy's progress after so much time."""
        moved = f"{self._activity}: {format_bytes(self.moved_bytes)}"
        if self._total_bytes is None:
            return f"{moved} so far"
        moved += f" of {format_bytes(self._total_bytes)}"
        missing_bytes = self._total_bytes - self.moved_bytes
        if not self.moved_bytes or missing_bytes <= 0:
            return moved
        left_s = elapsed_s * missing_bytes / self.moved_bytes
        return f"{moved}, about {format_duration(left_s)} left"


def _remote_shell(node: Node) -> str:
    """Return the line that gets rsync's words `_ rsync ARGUMENTS`, and runs it on the host."""
    assert node.about
    folder = shlex.quote(f"{node.about['root']}/{node.folder}")
    on_host = f"echo {MARK}; cd {folder} && {shlex.quote(node.about['rsync'])} "
    ssh = shlex.join(shell_on(node.host))
    after_mark = shlex.join([sys.executable, "-IS", rsync_filter.__file__, MARK])
    return f'shift 2; {ssh} {shlex.quote(on_host)}"$*" | {after_mark}'
