"""Copies between this machine and a node's folder, by the system's rsync.

A long copy shows its progress. One that breaks keeps the part that has arrived, so the next
attempt continues there.
"""

import math
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from gossamer.comm.transfers import WeightTransfer, announced_by_thread
from gossamer.errors import RunFailed
from gossamer.launch.ssh import rsync_filter
from gossamer.launch.ssh.connection.login import ConnectionLost, shell_on
from gossamer.launch.ssh.connection.node import Node
from gossamer.launch.ssh.host.agent import MARK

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
    total_bytes: float = math.inf,
) -> None:
    """Copy a folder, or its `files`, to a folder in the node's. Raises `RunFailed`."""
    with announced_by_thread(f"sending {source} to {node.host}", total_bytes) as shown:
        _copy(node, [*flags, f"{source.absolute()}/", f"_:{target}/"], files, shown)


def fetch(
    node: Node,
    source: str,
    target: Path,
    *flags: str,
    files: Sequence[str] = (),
    total_bytes: float = math.inf,
) -> None:
    """Copy a folder in the node's, or its `files`, to this machine. Raises `RunFailed`."""
    with announced_by_thread(f"fetching {target} from {node.host}", total_bytes) as shown:
        _copy(node, [*flags, f"_:{source}/", f"{target.absolute()}/"], files, shown)


def partial_of(path: Path) -> Path:
    """Return the file from which the next copy to `path` continues."""
    return path.parent / _PARTS / path.name


def _copy(node: Node, arguments: list[str], files: Sequence[str], shown: WeightTransfer) -> None:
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
        with rsync:
            for num_bytes in _advances_in(rsync.stdout or ()):
                shown.advance(num_bytes)
        errors.seek(0)
        said = " ".join(errors.read().decode(errors="replace").splitlines()[-6:])
    if rsync.returncode not in (0, _VANISHED_CODE):
        is_break = _BREAK.search(said) and not _FULL_DISK.search(said)
        kind = ConnectionLost if is_break else RunFailed
        raise kind(f"{node.host}: copying has failed: {said}")


def _advances_in(lines: Iterable[str]) -> Iterator[int]:
    """Yield the new bytes in each line of rsync's progress, which counts each file from zero."""
    counted = 0
    for line in lines:
        if found := _PROGRESS.fullmatch(line.rstrip()):
            of_file = int(re.sub(r"\D", "", found["bytes"]))
            yield of_file - counted
            counted = 0 if found["end"] else of_file


def _remote_shell(node: Node) -> str:
    """Return the line that gets rsync's words `_ rsync ARGUMENTS`, and runs it on the host."""
    assert node.about
    folder = shlex.quote(f"{node.about['root']}/{node.folder}")
    on_host = f"echo {MARK}; cd {folder} && {shlex.quote(node.about['rsync'])} "
    ssh = shlex.join(shell_on(node.host))
    after_mark = shlex.join([sys.executable, "-IS", rsync_filter.__file__, MARK])
    return f'shift 2; {ssh} {shlex.quote(on_host)}"$*" | {after_mark}'
