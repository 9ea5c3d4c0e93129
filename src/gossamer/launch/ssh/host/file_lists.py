"""Lists of a node's files, by which the launcher decides what has to travel."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypedDict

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
