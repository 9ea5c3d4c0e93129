"""Checkpoint folders: named by a number, such as `round-000012`, and covered by checksums.

`state.json` is written last, and ends in a checksum of itself. It holds those of the other files.
In every release it is a JSON object with a `schema_version`, which is read before the checksum: a
file of an unknown version raises `UnknownVersion`, and is never removed or passed over.
"""

import errno
import fcntl
import itertools
import json
import os
import shutil
import weakref
import zlib
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from types import MappingProxyType
from typing import Any

from gossamer.core.files.run_files import ROUND_PREFIX
from gossamer.core.process.heartbeat import beat
from gossamer.errors import CheckpointError, ConfigError, UnknownVersion
from gossamer.notices import notify
from gossamer.stored.checkpoints import open_checkpoint, read_unsealed

STATE = "state.json"
LOCK = ".lock"  # in a folder while a process writes to it, and after that process was killed
_CHECKSUM = b', "checksum": '  # and eight hexadecimal digits
_REPLACED = ".replaced"  # ends the hidden name of a checkpoint while another takes its place
_REMOVED = ".removed.partial"  # ends the hidden name of a folder while it is deleted
_BLOCK_BYTES = 1 << 20


class Damaged(CheckpointError):
    """Raised for a file that is missing, cannot be read, or does not match its checksum."""


def complete(root: Path, stem: str = ROUND_PREFIX) -> dict[int, Path]:
    """Return the complete checkpoints in `root` by their numbers, ascending.

    Those have a `state.json`. What else is there, such as a copy, is not ours.
    """
    return {n: path for n, path in _numbered(root, stem) if (path / STATE).is_file()}


def _numbered(root: Path, stem: str) -> list[tuple[int, Path]]:
    names = [(path.name.removeprefix(stem), path) for path in root.glob(f"{stem}*")]
    return sorted((int(n), path) for n, path in names if n.isascii() and n.isdigit())


def check_version(location: object, state: bytes, known: Collection[int]) -> None:
    """Raise `UnknownVersion` if `state`, the `state.json` of `location`, names another version."""
    try:
        document = json.loads(state)
    except ValueError:  # damaged: `read_sealed` says so
        return
    if isinstance(document, dict) and document.get("schema_version") not in [None, *known]:
        raise UnknownVersion.of(location, document["schema_version"], known)


def check_versions(folders: Collection[Path], known: Collection[int]) -> None:
    """Raise `UnknownVersion` if one of these checkpoints has a version that is not `known`.

    Call this before any is called damaged or removed: another version may have other checksums.
    """
    for folder in folders:
        with suppress(OSError):  # damaged: `read_sealed` says so
            check_version(folder, (folder / STATE).read_bytes(), known)


def newest_whole(root: Path, versions: Collection[int]) -> Path | None:
    """Return the newest checkpoint in `root` that is not damaged; None where there is none at all.

    Damaged ones are warned of. Raises `CheckpointError` where all are, and `UnknownVersion` where
    one has none of these `versions`.
    """
    check_versions(complete(root).values(), versions)
    newest_error: CheckpointError | None = None
    for folder in reversed(complete(root).values()):
        try:
            read_sealed(folder)
            return folder
        except CheckpointError as error:
            newest_error = newest_error or error
            notify("checkpoint_damaged", f"{error}; an older checkpoint is looked for")
    if newest_error is not None:
        raise newest_error
    return None


def seal(
    folder: Path, document: dict[str, Any], known: Mapping[str, int] = MappingProxyType({})
) -> dict[str, int]:
    """Write `state.json`, with checksums of all files in `folder`, and wait until the disk has it.

    Returns the checksums by file name. Files whose checksums are `known` are not read.
    Raises `OSError` where the disk is full or may not be written to.
    """
    files = {
        path.name: known.get(path.name) or _checksum_of(path) for path in sorted(folder.iterdir())
    }
    text = json.dumps({**document, "files": files}).encode()
    with (folder / STATE).open("wb") as file:
        file.write(text[:-1] + _CHECKSUM + b'"%08x"}' % zlib.crc32(text[:-1]))
        file.flush()
        os.fsync(file.fileno())
    return files


def read_sealed(
    folder: Path, *, with_files: bool = True, without: str | None = None
) -> dict[str, Any]:
    """Return what `seal` was given in today's form, after verifying all files.

    Without `with_files` only `state.json` is read. The file named `without` may be missing.
    Raises `Damaged`, which names the file.
    """
    path = folder / STATE
    try:
        whole = path.read_bytes()
        text, _, checksum = whole.rpartition(_CHECKSUM)
        if checksum != b'"%08x"}' % zlib.crc32(text):
            unsealed = read_unsealed(folder, whole)
            if unsealed is not None:
                return open_checkpoint(unsealed)
            raise Damaged(f"{path} is damaged: its checksum is wrong or missing")
    except OSError as error:
        raise Damaged(f"{path} cannot be read: {error}") from None
    document: dict[str, Any] = json.loads(text + b"}")
    for name, expected in document.pop("files").items():
        if with_files and name != without:
            check_file(folder / name, expected)
    return open_checkpoint(document)


def file_checksums(folder: Path) -> dict[str, int]:
    """Return the checksums that `seal` has written, by file name. Raises `Damaged`."""
    try:
        return dict(json.loads((folder / STATE).read_bytes()).get("files", {}))
    except OSError as error:
        raise Damaged(f"{folder / STATE} cannot be read: {error}") from None
    except AttributeError, TypeError, ValueError:
        raise Damaged(f"{folder / STATE} is damaged: its checksum is wrong or missing") from None


def check_file(path: Path, expected: int) -> None:
    """Read a whole file, and raise `Damaged` unless it has this checksum."""
    try:
        checksum = _checksum_of(path)
    except OSError as error:
        raise Damaged(f"{path} cannot be read: {error}") from None
    if checksum != expected:
        raise Damaged(f"{path} is damaged: its checksum is wrong")


def _checksum_of(path: Path) -> int:
    checksum = 0
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            checksum = zlib.crc32(block, checksum)
            beat()
    return checksum


def partial_of(folder: Path) -> Path:
    """Return the temporary path at which this process writes a folder or file."""
    return folder.with_name(f".{folder.name}.{os.getpid()}.partial")


@contextmanager
def written_atomically(folder: Path) -> Iterator[Path]:
    """Yield a new folder to write to, which becomes `folder` when all is written, or vanishes."""
    temporary = partial_of(folder)
    remove(temporary)
    try:
        temporary.mkdir(parents=True)
        yield temporary
        appear(temporary, folder)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def appear(partial: Path, folder: Path) -> None:
    """Rename a fully written checkpoint to `folder`, and remove the one that it replaces.

    Where this is killed between the two, `sweep` gives the former one its name back.
    """
    former = folder.with_name(f".{folder.name}{_REPLACED}") if folder.exists() else None
    if former is not None:
        remove(former)
        folder.rename(former)
    partial.rename(folder)
    names = os.open(folder.parent, os.O_RDONLY)
    try:
        os.fsync(names)
    finally:
        os.close(names)
    if former is not None:
        remove(former)


def remove(folder: Path) -> None:
    """Remove a folder, if it exists. Its name is free afterwards, even if its files must stay.

    NFS keeps a file for as long as a process has it open. `sweep` removes the rest later, even if
    this is killed.
    """
    if folder.exists():
        name = folder.name.removeprefix(".")
        hidden = (folder.with_name(f".{name}.{n}{_REMOVED}") for n in itertools.count())
        _delete(folder.rename(next(path for path in hidden if not path.exists())))


def _delete(path: Path) -> None:
    """Delete as much as possible of a file or folder, and warn of the rest."""
    if path.is_dir():
        shutil.rmtree(path, ignore_errors=True)
    else:
        with suppress(OSError):
            path.unlink()
    if path.exists():
        _warn_of_left_over(path)


@cache  # once for each
def _warn_of_left_over(path: Path) -> None:
    notify(
        "file_left_over",
        f"{path} is no longer needed, but cannot be removed; is a file of it open?",
    )


def sweep(root: Path, stem: str = ROUND_PREFIX) -> list[Path]:
    """Remove what killed processes have left incomplete in `root`. The caller must hold its lock.

    Returns the removed checkpoints that had their final name, but no `state.json`.
    """
    for former in root.glob(f".{stem}*{_REPLACED}"):
        folder = root / former.name.removeprefix(".").removesuffix(_REPLACED)
        if folder.exists():
            remove(former)
        else:
            former.rename(folder)
    incomplete = [path for _, path in _numbered(root, stem) if not (path / STATE).is_file()]
    for path in [*root.glob(".*.partial"), *incomplete]:
        if path.is_dir() and not path.name.endswith(_REMOVED):
            try:
                remove(path)
            except OSError:
                _warn_of_left_over(path)
        else:
            _delete(path)
    return incomplete


class FolderLock:
    """Keeps a second process from writing to a folder, for as long as this one lives.

    The lock is on the file `LOCK`, opened for writing: only such locks hold between NFS clients.
    File systems without locks go unguarded.

    Raises `ConfigError` where another process has it, and `OSError` if the file cannot be made.
    """

    def __init__(self, path: Path) -> None:
        file = path.absolute() / LOCK
        try:
            descriptor = _take(file)
            while descriptor is None:
                descriptor = _take(file)
        except BlockingIOError:
            raise ConfigError(
                f"another process is writing to the run in {str(path)!r}; wait until it has ended, "
                f"or choose another folder"
            ) from None
        self.release = weakref.finalize(self, _release, file, descriptor, os.getpid())


def _take(file: Path) -> int | None:
    """Open and lock a file; None if its last holder has removed it between the two."""
    with ExitStack() as unless_taken:
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o666)
        unless_taken.callback(os.close, descriptor)
        lock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if not _is_named(descriptor, file):
            return None
        unless_taken.pop_all()
    return descriptor


def _release(file: Path, descriptor: int, holder_pid: int) -> None:
    with suppress(OSError):  # a file that stays locks nothing
        if os.getpid() == holder_pid and _is_named(descriptor, file):  # not by a forked process
            file.unlink()
    os.close(descriptor)


def _is_named(descriptor: int, file: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), file.stat())
    except FileNotFoundError:
        return False


def is_locked(path: Path) -> bool:
    """Return whether another process writes to a folder, which may be read-only for this one."""
    try:
        descriptor = os.open(path / LOCK, os.O_RDONLY)
    except FileNotFoundError, PermissionError:
        return False
    try:
        lock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


def is_empty(folder: Path) -> bool:
    """Return whether a folder has nothing but the file of its lock."""
    return all(path.name == LOCK for path in folder.iterdir())


def lock(descriptor: int, operation: int) -> None:
    """Lock an open file with `flock`. File systems without locks go unguarded."""
    try:
        fcntl.flock(descriptor, operation)
    except OSError as error:
        if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
            raise
