"""The files of a node that are the user's: those that the program or a tracker has written.

Their names are relative to the node's folder.
"""

import base64
import hashlib
from contextlib import suppress
from pathlib import Path

from gossamer.launch.ssh.host import code_copy, file_lists
from gossamer.launch.ssh.host.folders import CODE

TRACKER_FOLDERS = ("tensorboard", "wandb")  # in the coordinator's `run`
_ANSWER_BYTES_MAX = 1 << 20  # as other requests wait meanwhile


def is_event_file(name: str) -> bool:
    """Return whether a file is TensorBoard's, which only grows, and has a name like no other."""
    return ".tfevents." in Path(name).name


def digest_of(path: Path) -> str:
    """Return a digest of a file's content."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def digests(folder: Path, with_checkpoints: bool = True) -> dict[str, str]:
    """Return the digests of a node's user files, by name; perhaps without any `checkpoint-N`."""
    return {name: digest_of(folder / name) for name in _names_in(folder, with_checkpoints)}


def new_events(folder: Path, known_bytes: dict[str, int]) -> dict[str, str]:
    """Return in base64 what the event files have beyond these sizes, or the first part of it."""
    found = {}
    room = _ANSWER_BYTES_MAX
    for name in filter(is_event_file, _names_in(folder)):
        with suppress(FileNotFoundError), (folder / name).open("rb") as file:
            file.seek(known_bytes.get(name, 0))
            if content := file.read(room):
                found[name] = base64.b64encode(content).decode()
                room -= len(content)
    return found


def _names_in(folder: Path, with_checkpoints: bool = True) -> list[str]:
    outputs = code_copy.outputs(folder, with_checkpoints) if (folder / CODE).is_dir() else []
    names = [f"{CODE}/{name}" for name in outputs]
    for tracker in TRACKER_FOLDERS:
        source = f"run/{tracker}"
        names += [f"{source}/{name}" for name in file_lists.files_in(folder, source)]
    return names
