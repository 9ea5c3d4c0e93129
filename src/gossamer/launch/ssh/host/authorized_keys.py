"""The line in a host's authorized_keys by which the sites' tunnels log in.

sshd heeds only a key's first line, so the nodes that share the file share one. Its comment lists
their ports, as NODE=PORT, and ends with the run's name. As a program, this module withdraws a
node's ports when the node has ended. Those of a killed one stay for its restart, or until a
launcher removes them.
"""

import atexit
import getpass
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from gossamer.launch.ssh.host import processes
from gossamer.launch.ssh.host.folders import LOCK, ROOT, wait_for_lock
from gossamer.launch.ssh.host.tunnel import IDLE_COMMAND

# It replaces any command of the key's holder, and lets only a tunnel's idle session stay.
_FORCED_COMMAND = rf"test \"$SSH_ORIGINAL_COMMAND\" = {IDLE_COMMAND} && cat >/dev/null; exit 1"
# `port-forwarding` also allows listening, and `permitlisten` cannot be empty. So it names a port
# that nothing dials, and at which only root could listen.
_LIMITS = f'restrict,command="{_FORCED_COMMAND}",port-forwarding,permitlisten="127.0.0.1:1"'
_KEY = re.compile(r'" (ssh-\S+ \S+) ')
_PERMIT = re.compile(r'permitopen="127\.0\.0\.1:(\d+)"')
_GRANT = re.compile(r" (coordinator|site-\d+)=(\d+)")

_Grants = list[tuple[str, int]]  # the node and number of each permitted port


def login_here(address: str, port: int) -> tuple[str, list[str]]:
    """Return this user's name, and the public keys of the sshd at an address of this host."""
    words = ["ssh-keyscan", "-T15", f"-p{port}", "--", address]
    lines = subprocess.run(words, capture_output=True, text=True, check=False).stdout.splitlines()
    keys = [line.partition(" ")[2] for line in lines if not line.startswith("#")]
    if not keys:
        raise OSError(f"--tunnel: ssh-keyscan finds no key of its sshd at {address}, port {port}")
    return getpass.getuser(), sorted(keys)


def admit(folder: Path, public_key: str, port: int) -> None:
    """Let a key reach a port until the coordinator that runs in `folder` has ended."""
    permit(folder, public_key, [port])
    processes.run_beside(folder, __name__)


def permit(folder: Path, public_key: str, ports: list[int]) -> None:
    """Let a key reach these ports of a node, in place of its former ones."""
    _add(_comment_of(folder), public_key, *ports, node=folder.name)


def withdraw(folder: Path) -> None:
    """Take a node's ports out of its run's line, and remove a line that has no others."""
    comment = _comment_of(folder)
    if not _has_line(comment):
        return
    with _edited() as lines:
        key, grants = _take_line(lines, comment, without=folder.name)
        if grants:
            _append_line(lines, comment, key, grants)


def withdraw_at_end(folder: Path) -> None:
    """Wait for a node's end, and withdraw its ports unless it was killed."""
    with wait_for_lock(folder / LOCK):
        if processes.last_end(folder) != "killed":
            withdraw(folder)


def revoke(remote: str, spared_key: str | None = None) -> None:
    """Remove the line of a run, PROJECT/RUN, if there is one and it has not the `spared_key`."""
    if spared_key and _path().exists() and spared_key.encode() in _path().read_bytes():
        return
    _remove(f"gossamer:{remote}")


def begin_trial(token: str, public_key: str, port: int) -> None:
    """Let a key reach a port until `end_trial`, or the end of the launcher's connection."""
    atexit.register(end_trial, token)
    _add(f"gossamer:trial-{token}", public_key, port)


def end_trial(token: str) -> None:
    """Remove the line of a trial."""
    _remove(f"gossamer:trial-{token}")


def _comment_of(folder: Path) -> str:
    run = folder.parent
    return f"gossamer:{run.parent.name}/{run.name}"


def _path() -> Path:
    return Path.home() / ".ssh" / "authorized_keys"


def _has_line(comment: str) -> bool:
    return _path().exists() and f" {comment}".encode() in _path().read_bytes()


@contextmanager
def _edited() -> Iterator[list[bytes]]:
    """Yield the file's lines, and change it in place, which keeps its owner, mode and links."""
    locks = Path.home() / ROOT  # the same for all runs, whatever their --host-folder
    locks.mkdir(mode=0o700, exist_ok=True)
    with wait_for_lock(locks / ".authorized_keys.lock"), _path().open("r+b") as file:
        lines = list(file)
        yield lines
        file.seek(0)
        file.write(b"".join(lines))
        file.truncate()


def _take_line(lines: list[bytes], comment: str, without: str = "") -> tuple[str, _Grants]:
    """Remove the line with a comment; return its key, and its grants `without` a node's."""
    taken = [line for line in lines if line.rstrip().endswith(f" {comment}".encode())]
    for line in taken:
        lines.remove(line)
    text = b"".join(taken).decode(errors="replace")
    key = _KEY.search(text)
    if key is None:
        return "", []
    # A line that names no nodes is for the coordinator.
    grants = _GRANT.findall(text) or [("coordinator", port) for port in _PERMIT.findall(text)]
    return key[1], [(node, int(port)) for node, port in grants if node != without]


def _append_line(lines: list[bytes], comment: str, public_key: str, grants: _Grants) -> None:
    assert grants  # a line without `permitopen` would allow all ports
    if lines and not lines[-1].endswith(b"\n"):
        lines.append(b"\n")
    permits = ",".join(f'permitopen="127.0.0.1:{port}"' for _, port in grants)
    nodes = " ".join(f"{node}={port}" for node, port in grants)
    lines.append(f"{_LIMITS},{permits} {public_key} {nodes} {comment}\n".encode())


def _add(comment: str, public_key: str, *ports: int, node: str = "coordinator") -> None:
    _path().parent.mkdir(mode=0o700, exist_ok=True)
    os.close(os.open(_path(), os.O_CREAT, 0o600))
    with _edited() as lines:
        former_key, others = _take_line(lines, comment, without=node)
        grants = [(node, port) for port in ports]
        if former_key == public_key:
            grants += others
        _append_line(lines, comment, public_key, grants)


def _remove(comment: str) -> None:
    if _has_line(comment):
        with _edited() as lines:
            _take_line(lines, comment)


if __name__ == "__main__":
    withdraw_at_end(Path(sys.argv[1]))
