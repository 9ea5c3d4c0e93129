"""What a host holds of one run, and the fencing of nodes that the run has moved on from.

Each node's folder records how often the coordinator or a syncer had moved when the node was
supplied. A folder with a lower count than the run's has missed a move, and is *superseded*: its
processes may have trained on by themselves, so nothing in it may enter the run again.
"""

import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import TypedDict

from gossamer.launch.ssh.host import authorized_keys, code_copy, processes, tunnel
from gossamer.launch.ssh.host.folders import is_running, remove_tree, root, write_private

SUPERSEDED = "superseded"  # in a run's folder, for the nodes that were set aside
_MOVES = "moves"
MARK = ".mark-"
_ROOM_BYTES_MIN = 16 << 20  # for a node's logs and the coordinator's store
_KILL_S = 30.0
_POLL_S = 0.1


class HeldNode(TypedDict):
    """A node's folder on a host."""

    moves: int
    has_started: bool
    is_running: bool


def survey(remote: str) -> dict[str, HeldNode]:
    """Return this host's nodes of a run, PROJECT/RUN, by name."""
    return {
        folder.name: HeldNode(
            moves=_moves_of(folder),
            has_started=code_copy.has_started(folder),
            is_running=is_running(folder),
        )
        for folder in _nodes_of(remote)
    }


def is_disk_full() -> bool:
    """Return whether Gossamer's folder lacks the room to start a node."""
    return root().exists() and shutil.disk_usage(root()).free < _ROOM_BYTES_MIN


def stamp(folder: Path, moves: int) -> None:
    """Record the run's number of moves in a node's folder."""
    write_private(folder / _MOVES, str(moves))


def mark(folder: Path, token: str) -> None:
    """Mark a node's folder, so that another host can tell whether it has the same one.

    A full disk may get no mark; a host that shares it takes no node anyway.
    """
    for earlier in folder.glob(f"{MARK}*"):
        earlier.unlink()
    with suppress(OSError):
        (folder / f"{MARK}{token}").touch()


def has_mark(folder: Path, token: str) -> bool:
    """Return whether a node's folder on this host has that mark."""
    return (folder / f"{MARK}{token}").exists()


def fence(remote: str, moves: int, public_key: str | None) -> list[str]:
    """Kill a run's superseded nodes, remove their keys, and set their folders aside.

    Returns their names. The run's present `public_key` stays, as hosts may share their ~/.ssh.
    """
    superseded = [folder for folder in _nodes_of(remote) if _moves_of(folder) < moves]
    for folder in superseded:
        _dismiss(folder)
    if superseded:
        authorized_keys.revoke(remote, public_key)
    for folder in superseded:
        _set_aside(folder)
    return [folder.name for folder in superseded]


def vacate(folder: Path) -> None:
    """Kill a node that has run on while its host was away, so that it can be supplied anew."""
    _dismiss(folder)
    _await_end(folder)


def leave(remote: str) -> None:
    """Kill this host's nodes of a run that has ended, and remove its keys."""
    for folder in _nodes_of(remote):
        _dismiss(folder)
    authorized_keys.revoke(remote)


def _dismiss(folder: Path) -> None:
    processes.kill(folder)  # a gentler end would save, and upload to the run's bucket
    tunnel.remove_key(folder)


def _nodes_of(remote: str) -> list[Path]:
    run = root() / remote
    return sorted([*run.glob("coordinator"), *run.glob("site-*")])


def _moves_of(folder: Path) -> int:
    try:
        return int((folder / _MOVES).read_text())
    except FileNotFoundError:
        return 0


def _await_end(folder: Path) -> None:
    due_s = time.monotonic() + _KILL_S
    while is_running(folder):
        if time.monotonic() > due_s:
            raise OSError(f"{folder} is in use; end its `gossamer start`")
        time.sleep(_POLL_S)


def _set_aside(folder: Path) -> None:
    _await_end(folder)
    target = folder.parent / SUPERSEDED / folder.name
    target.parent.mkdir(exist_ok=True)
    remove_tree(target)
    folder.rename(target)
