"""Lists of a node's files, by which the launcher decides what has to travel."""

import hashlib
import json
import struct
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, TypedDict

from gossamer.launch.ssh.host.code_copy import (
    COPIED,
    TRAINER_STATE,
    copied,
    is_environment_or_cache,
    is_trainers_checkpoint,
)
from gossamer.launch.ssh.host.folders import CODE

_FILE_BYTES_MIN = 1 << 18  # smaller files are not worth a further login
_PART_BYTES_MIN = 1 << 12
_SAMPLE_BYTES = 1 << 12
_HEADER_BYTES_MAX = 100_000_000  # of a safetensors file, by its format
_ZIP_ENTRY = struct.Struct("<26xHH")  # ends with the lengths of the name and of the extra field
_TRAINER_OPTIMIZERS = ("optimizer.pt", "optimizer.bin")


class FileOutline(TypedDict):
    """A file on a host.

    `parts` has the offset, the size and a fingerprint of each tensor, or else of the whole file; it
    is empty for a small one. Fingerprints read only samples, so equal ones are a hint and no proof.
    """

    size: int
    modified_s: int
    inode: str
    parts: list[tuple[int, int, str]]


def outlines(folder: Path, source: str, names: list[str]) -> dict[str, FileOutline]:
    """Describe these files and links in a node's folder `source`, as far as they exist."""
    found = {}
    for name in names:
        path = folder / source / name
        with suppress(FileNotFoundError):
            status = path.lstat()
            is_large = status.st_size >= _FILE_BYTES_MIN and path.is_file()
            found[name] = FileOutline(
                size=0 if path.is_dir() else status.st_size,
                modified_s=int(status.st_mtime),
                inode=f"{status.st_dev}:{status.st_ino}",
                parts=_parts_of(path) if is_large else [],
            )
    return found


def files_in(folder: Path, source: str) -> list[str]:
    """Return the files below a node's folder `source`, without those that are hidden in it."""
    root = folder / source
    names = [path.relative_to(root) for path in root.rglob("*") if path.is_file()]
    return sorted(str(name) for name in names if not name.parts[0].startswith("."))


def tensor_sizes(folder: Path, name: str) -> dict[str, int]:
    """Return the bytes of each tensor in a safetensors file; empty if it is missing or damaged."""
    with suppress(FileNotFoundError), (folder / name).open("rb") as file:
        return {tensor: size for tensor, (_, size) in _tensors_in(file).items()}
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


def _parts_of(path: Path) -> list[tuple[int, int, str]]:
    with path.open("rb") as file:
        spans = list(_tensors_in(file).values()) or _zip_entries_in(file)
        spans = spans or [(0, path.stat().st_size)]
        large = [(offset, size) for offset, size in spans if size >= _PART_BYTES_MIN]
        return [(offset, size, _fingerprint(file, offset, size)) for offset, size in large]


def _tensors_in(file: BinaryIO) -> dict[str, tuple[int, int]]:
    """Return the offset and the size of each tensor; empty unless it is a safetensors file."""
    header_bytes = int.from_bytes(file.read(8), "little")
    if header_bytes > _HEADER_BYTES_MAX:
        return {}
    tensors = {}
    try:
        for name, entry in json.loads(file.read(header_bytes)).items():
            if name != "__metadata__":
                start, end = map(int, entry["data_offsets"])
                tensors[name] = (8 + header_bytes + start, end - start)
    except AttributeError, KeyError, TypeError, ValueError:
        return {}
    return tensors


def _zip_entries_in(file: BinaryIO) -> list[tuple[int, int]]:
    """Return the offset and the size of each entry of a zip file, such as `torch.save` writes."""
    spans = []
    try:
        for entry in zipfile.ZipFile(file).infolist():
            file.seek(entry.header_offset)
            lengths = _ZIP_ENTRY.unpack(file.read(_ZIP_ENTRY.size))
            spans.append((file.tell() + sum(lengths), entry.compress_size))
    except zipfile.BadZipFile, NotImplementedError, struct.error, ValueError:
        return []
    return spans


def _fingerprint(file: BinaryIO, offset: int, size: int) -> str:
    digest = hashlib.sha256(str(size).encode())
    last = size - _SAMPLE_BYTES
    for start in (0, last // 2, last):
        file.seek(offset + start)
        digest.update(file.read(_SAMPLE_BYTES))
    return digest.hexdigest()[:24]
