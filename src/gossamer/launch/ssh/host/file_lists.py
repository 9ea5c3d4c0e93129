"""Lists of a node's files, by which the launcher decides what has to travel.

Its *user files* are those that the program or a tracker has written. Their names are relative to
the node's folder.
"""

import base64
import hashlib
import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypedDict

from gossamer.launch.ssh.host import code_copy
from gossamer.launch.ssh.host.code_copy import (
    COPIED,
    TRAINER_STATE,
    copied,
    is_environment_or_cache,
    is_trainers_checkpoint,
)
from gossamer.launch.ssh.host.folders import CODE
from gossamer.launch.ssh.host.pieces import pieces_of, tensors_in

_TRAINER_OPTIMIZERS = ("optimizer.pt", "optimizer.bin")
TRACKER_FOLDERS = ("tensorboard", "wandb")  # in the coordinator's `run`
_ANSWER_BYTES_MAX = 1 << 20  # as other requests wait meanwhile


class FileOutline(TypedDict):
    """A file, link or folder on a host."""

    size: int
    modified_s: int
    inode: str


def outlines(folder: Path, source: str, names: list[str]) -> dict[str, FileOutline]:
    """Describe these files and links in a node's folder `source`, as far as they exist."""
    found = {}
    for name in names:
        path = folder / source / name
        with suppress(FileNotFoundError):
            status = path.lstat()
            found[name] = FileOutline(
                size=0 if path.is_dir() else status.st_size,
                modified_s=int(status.st_mtime),
                inode=f"{status.st_dev}:{status.st_ino}",
            )
    return found


def pieces_in(folder: Path, source: str, names: list[str]) -> dict[str, list[tuple[int, int, str]]]:
    """Return the `pieces_of` these files in a node's folder `source`, as far as they exist."""
    found = {}
    for name in names:
        with suppress(FileNotFoundError):
            found[name] = pieces_of(folder / source / name)
    return found


def files_in(folder: Path, source: str) -> list[str]:
    """Return the files below a node's folder `source`, without those that are hidden in it."""
    root = folder / source
    names = [path.relative_to(root) for path in root.rglob("*") if path.is_file()]
    return sorted(str(name) for name in names if not name.parts[0].startswith("."))


def tensor_sizes(folder: Path, name: str) -> dict[str, int]:
    """Return the bytes of each tensor in a safetensors file; empty if it is missing or damaged."""
    with suppress(FileNotFoundError), (folder / name).open("rb") as file:
        return {tensor: size for tensor, (_, size) in tensors_in(file).items()}
    return {}


def movable(folder: Path, with_code: bool) -> list[str]:
    """Return a node's files, links and folders, without those that another host can do without.

    These are caches and environments, and a Trainer's checkpoints except its best one.

    Args:
        with_code: also the unchanged files that the launcher has sent.
    """
    code = folder / CODE
    sent = {code / name for name in copied(folder)}
    names = []
    with_sent_files = {parent for path in sent for parent in path.parents}
    for path in _tree(folder, code, with_sent_files):
        if with_code or not (path in sent and _is_unchanged(path, folder)):
            names.append(str(path.relative_to(folder)))
    return names


def _is_unchanged(path: Path, folder: Path) -> bool:
    return path.lstat().st_mtime <= (folder / COPIED).stat().st_mtime


def _tree(folder: Path, code: Path, with_sent_files: set[Path]) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if path.is_symlink() or path.is_file():
            yield path
        elif not path.is_dir():
            continue
        elif path in with_sent_files or not folder.is_relative_to(code):
            yield path
            yield from _tree(path, code, with_sent_files)
        elif is_trainers_checkpoint(path):
            if path.name == _best_checkpoint_in(folder):
                yield from (own for own in path.rglob("*") if own.name not in _TRAINER_OPTIMIZERS)
        elif not is_environment_or_cache(path):
            yield path
            yield from _tree(path, code, with_sent_files)


def _best_checkpoint_in(output: Path) -> str | None:
    """Return the name of the checkpoint that a Trainer's newest one calls the best, if any."""
    states = {}
    for path in output.glob(f"*/{TRAINER_STATE}"):
        with suppress(ValueError, KeyError, TypeError):
            state = json.loads(path.read_bytes())
            states[state["global_step"]] = state["best_model_checkpoint"]
    best = states[max(states)] if states else None
    return Path(best).name if best else None


def is_event_file(name: str) -> bool:
    """Return whether a file is TensorBoard's, which only grows, and has a name like no other."""
    return ".tfevents." in Path(name).name


def digest_of(path: Path) -> str:
    """Return a digest of a file's content."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def user_file_digests(folder: Path, with_checkpoints: bool = True) -> dict[str, str]:
    """Return the digests of a node's user files, by name; perhaps without any `checkpoint-N`."""
    return {name: digest_of(folder / name) for name in _user_files_in(folder, with_checkpoints)}


def new_events(folder: Path, known_bytes: dict[str, int]) -> dict[str, str]:
    """Return in base64 what the event files have beyond these sizes, or the first part of it."""
    found = {}
    room = _ANSWER_BYTES_MAX
    for name in filter(is_event_file, _user_files_in(folder)):
        with suppress(FileNotFoundError), (folder / name).open("rb") as file:
            file.seek(known_bytes.get(name, 0))
            if content := file.read(room):
                found[name] = base64.b64encode(content).decode()
                room -= len(content)
    return found


def _user_files_in(folder: Path, with_checkpoints: bool = True) -> list[str]:
    outputs = code_copy.outputs(folder, with_checkpoints) if (folder / CODE).is_dir() else []
    names = [f"{CODE}/{name}" for name in outputs]
    for tracker in TRACKER_FOLDERS:
        source = f"run/{tracker}"
        names += [f"{source}/{name}" for name in files_in(folder, source)]
    return names
