"""A trial of `gossamer plan` on its host: its results, and its removal."""

import atexit
import time
from contextlib import suppress
from pathlib import Path

from gossamer.launch.ssh.host import code_copy, holdings
from gossamer.launch.ssh.host.folders import (
    CODE,
    ENVIRONMENTS,
    remove_tree,
    root,
    try_lock,
    wait_for_lock,
)

_LOCK = ".trial.lock"  # in a project's folder, as several logins remove a trial
_DYING_S = 1.0  # in which a killed node's supervisor kills the program


def result(folder: Path, name: str) -> str | None:
    """Return the text of a file in a node's folder, if it is there yet."""
    try:
        return (folder / name).read_text("utf-8")
    except FileNotFoundError:
        return None


def discard_at_exit(remote: str) -> None:
    """Discard a trial when this login ends, so that none trains on without its planner."""
    atexit.register(discard, remote)


def discard(remote: str) -> None:
    """Kill a trial, PROJECT/RUN, and remove it. Its environment, data and code stay."""
    run = root() / remote
    if not run.exists():
        return
    holdings.leave(remote)
    for folder in run.glob("*"):
        holdings.vacate(folder)
    time.sleep(_DYING_S)
    if all(map(_is_free, _installation_locks(run))):
        _remove(run)
    else:  # the installation needs the code, and is worth finishing
        atexit.register(_remove, run)


def _installation_locks(run: Path) -> list[Path]:
    return list((run.parent / ENVIRONMENTS).glob("*.lock"))


def _is_free(path: Path) -> bool:
    lock = try_lock(path)
    if lock is not None:
        lock.close()
    return lock is not None


def _remove(run: Path) -> None:
    for path in _installation_locks(run):
        wait_for_lock(path).close()
    with wait_for_lock(run.parent / _LOCK):
        for site in run.glob("site-*"):
            _keep_code(site)
        remove_tree(run)


def _keep_code(site: Path) -> None:
    """Keep the files that the launcher has sent, and the program has not changed."""
    kept = site.parents[1] / code_copy.KEPT
    with suppress(OSError):  # the next launch sends what is missing
        for name in set(code_copy.copied(site)).difference(code_copy.outputs(site)):
            path = site / CODE / name
            if path.is_file() and path.resolve() == (site / CODE).resolve() / name:
                (kept / name).parent.mkdir(parents=True, exist_ok=True)
                path.replace(kept / name)
