"""What a project has on a host: its runs with their states and sizes, and their removal."""

import json
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypedDict

from gossamer.launch.ssh.host import processes
from gossamer.launch.ssh.host.folders import (
    CACHE,
    DATA,
    ENVIRONMENTS,
    LAUNCH_LOCK,
    USES,
    is_running,
    remove_tree,
    root,
    try_lock,
)
from gossamer.launch.ssh.host.holdings import SUPERSEDED

_BLOCK_BYTES = 512
# Below a node's folder; see `gossamer.core.files.run_files`.
_CHECKPOINTS = "run/worker-*/round-*[0-9]/state.json"
_MODELS = (_CHECKPOINTS, "run/worker-*/summary.json", "run/delivered/worker-*")
# Below a worker's folder:
_LABELS = ("round-*[0-9]/state.json", "summary.json", "rollbacks.json", "best.json")
_RESULTS = ("model/*", "final.safetensors")


class StoredRun(TypedDict):
    """A run's part on one host; `states` has those of its nodes there, by name."""

    size_bytes: int
    states: dict[str, processes.State]
    has_model: bool


class StoredProject(TypedDict):
    """A project's runs on one host by name, and the bytes of what they share, by kind."""

    runs: dict[str, StoredRun]
    shared_bytes: dict[str, int]


def survey(project: str) -> StoredProject:
    """Return what this host has of a project."""
    runs = {}
    for run in _runs_of(root() / project):
        nodes = _folders_in(run)
        runs[run.name] = StoredRun(
            size_bytes=_bytes_in(run),
            states={node.name: processes.state(node) for node in nodes},
            has_model=any(any(node.glob(pattern)) for node in nodes for pattern in _MODELS),
        )
    shared = {kind: _bytes_in(root() / project / kind) for kind in (ENVIRONMENTS, DATA)}
    return StoredProject(runs=runs, shared_bytes=shared)


def model_labels(folder: Path) -> dict[str, str]:
    """Return the files that label a node's models, by their paths in its run; results are empty."""
    run = folder / "run"
    labels = [*run.glob("*.rollbacks.json"), *run.glob("syncer-*/rollbacks.json")]
    texts = {}
    for worker in (*run.glob("worker-*"), *run.glob("delivered/worker-*")):
        labels += [path for pattern in _LABELS for path in worker.glob(pattern)]
        texts.update({path: "" for pattern in _RESULTS for path in worker.glob(pattern)})
    for path in labels:
        with suppress(FileNotFoundError):  # a newer checkpoint has replaced it
            texts[path] = path.read_text("utf-8", "replace")
    return {path.relative_to(run).as_posix(): text for path, text in texts.items()}


def has_final_model(folder: Path) -> bool:
    """Return whether a site has finished with the run's model, so that no other site's is needed.

    A recipe's model is the mean of all sites', and `run.keep_model()` changes only the first one's.
    """
    if processes.state(folder) != "finished" or processes.outcome(folder) != "finished":
        return False
    for model in folder.glob("run/worker-*/model"):
        with suppress(OSError, ValueError):
            summary = json.loads(model.with_name("summary.json").read_bytes())
            return not summary.get("failure") and not summary.get("revised_elsewhere")
    return False


def nodes_in(remote: str) -> list[str]:
    """Return the folders of a run's nodes, the superseded ones last."""
    run = root() / remote
    nodes = [*_folders_in(run), *_folders_in(run / SUPERSEDED)]
    return [str(node.relative_to(run)) for node in nodes if node.name != SUPERSEDED]


def remove_run(remote: str) -> None:
    """Remove a run, PROJECT/RUN, unless a node of it runs."""
    run = root() / remote
    with _without_launches(run.parent):
        if any(map(is_running, _folders_in(run))):
            raise OSError(f"{run} is not removed, as its run is going on")
        remove_tree(run)


def remove_unused(project: str, keeps_newest: bool) -> int:
    """Remove the environments and data that no run uses; return the bytes that this frees.

    Args:
        keeps_newest: spare the environment and each path's data that the next run would reuse.
    """
    folder = root() / project
    if not folder.is_dir():
        return 0
    with _without_launches(folder):
        before = _bytes_in(folder)
        if (folder / ENVIRONMENTS / CACHE).exists():  # environments keep their links to its files
            remove_tree(folder / ENVIRONMENTS / CACHE)
        used = {link.resolve() for link in folder.glob(f"*/*/{USES}/*")}
        for kind in (folder / ENVIRONMENTS, *_folders_in(folder / DATA)):
            oldest_first = sorted(_folders_in(kind), key=os.path.getmtime)
            candidates = oldest_first[:-1] if keeps_newest else oldest_first
            for shared in candidates:
                if shared.resolve() not in used:
                    remove_tree(shared)
                    remove_tree(shared.with_suffix(".lock"))
        return before - _bytes_in(folder)


@contextmanager
def _without_launches(project: Path) -> Iterator[None]:
    lock = try_lock(project / LAUNCH_LOCK)
    if lock is None:
        raise OSError(f"a launch is filling {project}; repeat this when its run has started")
    with lock:
        yield


def _runs_of(project: Path) -> Iterable[Path]:
    return (folder for folder in _folders_in(project) if folder.name not in (ENVIRONMENTS, DATA))


def _folders_in(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("*") if path.is_dir())


def _bytes_in(folder: Path) -> int:
    """Return the disk use of a folder, without what links in it lead to."""
    blocks = {}  # by inode, as versions of data share files
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):  # a run has just removed it
                status = Path(parent, name).lstat()
                blocks[status.st_ino] = status.st_blocks
    return _BLOCK_BYTES * sum(blocks.values())
