"""A node's site file and its copy of the working folder, and what a program writes there.

The data of --data is shared by a project's runs, and the copy has links to it. Each version of a
path has a folder, PROJECT/data/PATH'S KEY/VERSION, so new data changes nothing under a run.
"""

import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from gossamer.launch.ssh.host.folders import (
    CODE,
    DATA,
    EXIT,
    LOG,
    OUTCOMES,
    USES,
    is_inside,
    link,
    make_root,
    mark_launch,
    project_of,
    use,
    write_private,
)

KEPT = f"{DATA}/code/planned"  # in a project's folder: the copy that a trial has left
# In a node's folder, lists of the files that are no outputs unless they have changed since.
COPIED = "copied.json"  # by the launcher
_SET_UP = "set-up.json"  # by the command of --setup
# Folders that are no outputs: by a file in them, or by their names. Those with `--` are the hub's.
_MARKERS = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
_CACHES = re.compile(r"__pycache__|\.cache|\.locks|.*\.egg-info|(models|datasets)--.+")
TRAINER_STATE = "trainer_state.json"
_CHECKPOINT = re.compile(r".*checkpoint-\d+")
_EARLIER_MAX = 4


def is_environment_or_cache(folder: Path) -> bool:
    """Return whether a folder is one that each machine makes for itself."""
    has_marker = any(os.path.lexists(folder / name) for name in _MARKERS)
    return has_marker or bool(_CACHES.fullmatch(folder.name))


def prepare(folder: Path, site_file: str) -> None:
    """Make a node's folder ready for a start: store the site file, and forget the last end."""
    make_root()
    (folder / CODE).mkdir(parents=True, exist_ok=True)
    mark_launch(folder)
    store_site_file(folder, site_file)
    for path in (folder / EXIT, *folder.glob(OUTCOMES)):
        path.unlink(missing_ok=True)


def store_site_file(folder: Path, site_file: str) -> None:
    """Store a node's site file; a running coordinator follows its own."""
    write_private(folder / f"{folder.name}.json", site_file)


def expect(folder: Path, names: list[str]) -> None:
    """Note the files that the launcher is about to send, and remove others that it sent before."""
    code = folder / CODE
    for name in set(copied(folder)).difference(names):
        path = code / name
        if is_inside(path.parent, code) and (path.is_symlink() or path.is_file()):
            path.unlink()
    write_private(folder / COPIED, json.dumps(names))


def copied(folder: Path) -> list[str]:
    """Return the names of the files that the launcher has sent."""
    try:
        return list(json.loads((folder / COPIED).read_bytes()))
    except FileNotFoundError:
        return []


def has_started(folder: Path) -> bool:
    """Return whether a node has ever run, which it does only with all of its code."""
    return any(folder.glob("*.pid")) and (folder / LOG).exists()


def copies_of_other_runs(folder: Path) -> list[str]:
    """Return the project's other copies, relative to this node's, and the newest last."""
    run = folder.parent
    sites = [listing.parent for listing in run.parent.glob(f"*/site-*/{COPIED}")]
    copies = sorted((site / CODE for site in sites if site.parent != run), key=os.path.getctime)
    copies += run.parent.glob(KEPT)
    return [os.path.relpath(copy, folder / CODE) for copy in copies]


def note_set_up(folder: Path, outputs_before: list[str]) -> None:
    """Note the files that the command of --setup has made, such as those of a build."""
    (folder / _SET_UP).unlink(missing_ok=True)
    made = set(outputs(folder)).difference(outputs_before)
    write_private(folder / _SET_UP, json.dumps(sorted(made)))


def is_trainers_checkpoint(path: Path) -> bool:
    """Return whether a Trainer has written this folder."""
    return bool(_CHECKPOINT.fullmatch(path.name)) and (path / TRAINER_STATE).exists()


def outputs(folder: Path, with_checkpoints: bool = False) -> list[str]:
    """Return the files that the program has written, without caches or data."""
    listed_at_s: dict[str, float] = {}
    for listing in (folder / COPIED, folder / _SET_UP):
        with suppress(FileNotFoundError):
            at_s = listing.stat().st_mtime
            for name in json.loads(listing.read_bytes()):
                listed_at_s[name] = max(at_s, listed_at_s.get(name, 0))
    written = []
    for path in _files_in(folder / CODE, with_checkpoints):
        name = str(path.relative_to(folder / CODE))
        if name in listed_at_s and path.is_symlink():  # such as that to a file of --data
            continue
        if name not in listed_at_s or path.stat().st_mtime > listed_at_s[name]:
            written.append(name)
    return written


def _files_in(folder: Path, with_checkpoints: bool) -> Iterator[Path]:
    """Yield the files that may be outputs; links to folders, as to the data, are not followed."""
    for path in folder.iterdir():
        if path.is_file():
            yield path
        elif path.is_dir() and not path.is_symlink():
            stays = not with_checkpoints and _CHECKPOINT.fullmatch(path.name)
            if not stays and not is_environment_or_cache(path):
                yield from _files_in(path, with_checkpoints)


def make_room_for_data(folder: Path, version: str) -> list[str]:
    """Make a version's folder, given relative to the project's; return earlier ones beside it."""
    own = project_of(folder) / version
    own.mkdir(parents=True, exist_ok=True)
    earlier = [path for path in own.parent.iterdir() if path != own]
    earlier.sort(key=os.path.getmtime, reverse=True)
    return [path.name for path in earlier[:_EARLIER_MAX]]


def link_data(folder: Path, targets: dict[str, str]) -> None:
    """Link names in a site's code to their files or folders, given relative to the project's."""
    for former in (folder / USES).glob("data-*"):
        former.unlink()
    for number, (name, target) in enumerate(targets.items()):
        data = project_of(folder) / target
        use(folder, f"data-{number}", data.parent)
        path = folder / CODE / name
        if not is_inside(path.parent, folder / CODE):
            raise OSError(f"--data {name}: a link leads {path.parent} out of the copy; remove it")
        if path.is_dir() and not path.is_symlink():
            _set_aside(path)
        link(path, data)


def _set_aside(folder: Path) -> None:
    """Free the name of a folder that was part of the code, and may hold outputs."""
    for parent, _, _ in os.walk(folder, topdown=False):
        if not any(Path(parent).iterdir()):
            Path(parent).rmdir()
    if folder.exists():
        folder.rename(folder.with_name(f"{folder.name}.former"))
