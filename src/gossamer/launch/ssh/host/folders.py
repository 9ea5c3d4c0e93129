"""Gossamer's folder on a host, and the locks and small files in it.

ROOT/PROJECT/RUN/NODE/              a node's site file, log, code and checkpoints
ROOT/PROJECT/RUN/NODE/uses/         links to what it uses of the next two
ROOT/PROJECT/environments/KEY/      a Python environment
ROOT/PROJECT/data/KEY/VERSION/      a path of --data, or the code that `gossamer plan` has sent
ROOT/.tools/                        the uv, Python and packages that the launcher has brought
"""

import fcntl
import os
import shutil
import socket
from pathlib import Path
from typing import IO

ROOT = "gossamer-runs"
CODE = "code"  # in a site's folder: its copy of the working folder
LOG = "console.log"  # in a node's folder
LOCK = "lock"  # in a node's folder: held while it runs
EXIT = "exit"  # in a node's folder: its exit code
OUTCOMES = "run/*/[cw]*.outcome"  # in a node's folder: that of its coordinator or worker
FORWARDS = "forwards"  # in a node's folder: see `cluster.relay.forwards`
MEMBER_PORTS = "ports.json"  # in a tunnelled site's folder: those of its worker and syncers
USES = "uses"
ENVIRONMENTS = "environments"
CACHE = ".cache"  # among the environments: that of uv
DATA = "data"
TOOLS = ".tools"
UV = "bin/uv"  # among the tools, as are the next three
PYTHONS = "pythons"
PYTHON = "python"  # a link to the one that logins use
PACKAGES = "packages"
LAUNCH_LOCK = ".launch.lock"  # in a project's folder: shared by launches, against a clean-up
HOST_NAME = socket.gethostname()  # in file names, as hosts may share their home
_PARENT = "GOSSAMER_HOST_FOLDER"  # a variable, so that the agent's children have it too

_launch_locks: list[IO[bytes]] = []


def choose_parent(folder: str) -> None:
    """Put Gossamer's folder into this one, which may be relative to the home folder."""
    os.environ[_PARENT] = folder


def root() -> Path:
    """Return Gossamer's folder, which may not exist yet."""
    parent = os.path.expanduser(os.environ.get(_PARENT, ""))  # noqa: PTH111 - this never raises
    return Path.home() / parent / ROOT


def make_root() -> Path:
    """Return Gossamer's folder, which only its owner may enter."""
    root().mkdir(mode=0o700, parents=True, exist_ok=True)
    return root()


def free_bytes() -> int:
    """Return the room on the disk that has Gossamer's folder, or is going to."""
    existing = next(filter(os.path.exists, [root(), *root().parents]))
    return shutil.disk_usage(existing).free


def project_of(folder: Path) -> Path:
    """Return the project's folder, for that of a node."""
    return folder.parents[1]


def is_inside(path: Path, folder: Path) -> bool:
    """Return whether a path is in a folder also after its links are followed."""
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(folder))


def link(path: Path, target: Path) -> None:
    """Make a relative link, which stays true when a node's folder moves to another host."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.symlink_to(os.path.relpath(target.resolve(), path.parent.resolve()))


def use(folder: Path, name: str, shared: Path) -> None:
    """Note that a node uses a shared folder, which makes that the newest of its kind."""
    link(folder / USES / name, shared)
    os.utime(shared)


def remove_tree(path: Path) -> None:
    """Remove something in Gossamer's folder, if it exists. Of a link only the link is removed."""
    if path.name == ".." or not is_inside(path.parent, root()):
        raise OSError(f"{path} is not removed, as it leads out of {root()}")
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return
    path.chmod(0o700)
    for parent, names, _ in os.walk(path):  # data keeps its modes, which may forbid removal
        for inner in (Path(parent, name) for name in names):
            if not inner.is_symlink():
                inner.chmod(0o700)
    shutil.rmtree(path)


def mark_launch(folder: Path) -> None:
    """Keep clean-ups from a node's project until `end_launch`, or the end of this process."""
    file = (project_of(folder) / LAUNCH_LOCK).open("a+b")
    fcntl.flock(file, fcntl.LOCK_SH)
    _launch_locks.append(file)


def end_launch() -> None:
    """Allow clean-ups again."""
    while _launch_locks:
        _launch_locks.pop().close()


def is_running(folder: Path) -> bool:
    """Return whether a node's `gossamer start` runs."""
    try:
        with (folder / LOCK).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # shared, as others may look too
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def try_lock(path: Path) -> IO[bytes] | None:
    """Return a file that holds the lock until it is closed; None if another has the lock."""
    file = path.open("ab")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    return file


def wait_for_lock(path: Path) -> IO[bytes]:
    """Return a file that holds the lock until it is closed."""
    file = path.open("ab")
    fcntl.flock(file, fcntl.LOCK_EX)
    return file


def write_private(path: Path, text: str) -> None:
    """Write a file that only its owner may read; a crash leaves the old content or the new."""
    temporary = path.with_name(f".{path.name}.partial")
    temporary.unlink(missing_ok=True)
    temporary.touch(0o600)
    with temporary.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
