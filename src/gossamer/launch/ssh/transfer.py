"""Copies between this machine and a node's folder, by the system's rsync."""

import os
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path

from gossamer.errors import RunFailed
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.login import shell_on
from gossamer.launch.ssh.node import Node

# rsync splits --rsh by rules of its own, so the line comes in a variable.
_RSYNC = ("rsync", "-lptH", "--blocking-io", "--rsh=sh -c 'eval \"$GOSSAMER_RSH\"' sh")
# rsync fails if a login shell prints anything, so all output up to the mark is dropped.
_SKIP_TO_MARK = f"while read -r line; do case $line in *{MARK}) exec cat;; esac; done"
_VANISHED_CODE = 24  # a file was removed during the copy


def send(node: Node, source: Path, target: str, *flags: str, files: Sequence[str] = ()) -> None:
    """Copy a folder, or its `files`, to a folder in the node's. Raises `RunFailed`."""
    _copy(node, [*flags, f"{source.absolute()}/", f"_:{target}/"], files)


def fetch(node: Node, source: str, target: Path, *flags: str, files: Sequence[str] = ()) -> None:
    """Copy a folder in the node's, or its `files`, to this machine. Raises `RunFailed`."""
    _copy(node, [*flags, f"_:{source}/", f"{target.absolute()}/"], files)


def _copy(node: Node, arguments: list[str], files: Sequence[str]) -> None:
    choice = ["--from0", "--files-from=-"] if files else ["-r"]
    done = subprocess.run(
        [*_RSYNC, *choice, *arguments],
        input=b"".join(os.fsencode(f"./{name}\0") for name in files),
        env=os.environ | {"GOSSAMER_RSH": _remote_shell(node)},
        capture_output=True,
        check=False,
    )
    if done.returncode not in (0, _VANISHED_CODE):
        said = " ".join(done.stderr.decode(errors="replace").splitlines()[-6:])
        raise RunFailed(f"{node.host}: copying has failed: {said}")


def _remote_shell(node: Node) -> str:
    """Return the line that gets rsync's words `_ rsync ARGUMENTS`, and runs it on the host."""
    assert node.about
    folder = shlex.quote(f"{node.about['root']}/{node.folder}")
    on_host = f"echo {MARK}; cd {folder} && {shlex.quote(node.about['rsync'])} "
    ssh = shlex.join(shell_on(node.host))
    return f'shift 2; {ssh} {shlex.quote(on_host)}"$*" | {_SKIP_TO_MARK}'
