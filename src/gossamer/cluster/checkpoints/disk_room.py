"""A process's part in its host's budget (`gossamer.runtime.host_budget`).

The processes of a run on one disk find each other's needs in their folders, add them up, and so
come to the same budget. A worker also holds the room of its result with a file of that size, so
that a disk which something else fills still gets the model. Both files go when the process ends.

A file system may hide a quota, and report its server's free space. A write that fails shows it.
The process then measures the room by filling it, and tells the others the limit with its needs.
"""

import ctypes
import errno
import os
import shutil
import socket
import tempfile
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from pydantic import BaseModel

from gossamer.core.files.run_files import NEEDS, PROGRAM_MODEL, RESERVED, folders_here
from gossamer.errors import ConfigError
from gossamer.runtime.host_budget import Budget, Needs, budget_line, fit, refusal, total
from gossamer.runtime.memory import free_host_bytes

_TRAINER_FILES = ("checkpoint-*", "worker-*/checkpoint-*", "*.ckpt")
_MEASURING_STEPS = 64


class RoomClaim(BaseModel, frozen=True):
    """The content of a process's file `NEEDS`.

    Args:
        program_folder: has a Trainer's own checkpoints, if these are on the same disk.
        takes_turns: Trainers that share this folder save each checkpoint only once.
        awaits_result: it is a worker that has yet to write its result.
        limit: the most bytes that the run's folders can hold, if it has found a quota.
    """

    run_id: str
    needs: Needs = Needs()
    program_folder: Path | None = None
    takes_turns: bool = True
    awaits_result: bool = False
    limit: int | None = None
    machine: str = socket.gethostname()


class DiskRoom:
    """The budget of the process with the folder `root`; any thread may use it.

    The disk's room is the most that was ever free or held by the run. So a disk that fills up later
    makes a checkpoint fail, and does not shrink the budget, which would cost the newest one.
    Only a quota that is found does.
    """

    def __init__(self, root: Path, run_id: str) -> None:
        self.root = root
        self.budget = fit(Needs(), 0)
        self._claim = RoomClaim(run_id=run_id)
        self._host = Needs()
        self._known_claims: dict[Path, RoomClaim] = {}
        self._disk = 0
        self._limit: int | None = None
        self._program_folders: set[Path] = set()
        self._allocates_at_once = False
        self._memory = free_host_bytes()
        self._lock = threading.RLock()
        self._is_published = False
        self._has_files = False
        self._is_closed = False
        self._holds_reserve = False

    @property
    def needs(self) -> Needs:
        """This process's own needs."""
        return self._claim.needs

    @property
    def has_worker(self) -> bool:
        """True if a worker has its folder on this disk."""
        return self._host.result > 0

    def expect(
        self, needs: Needs, program_folder: Path | None = None, *, takes_turns: bool = True
    ) -> None:
        """Take these needs as this process's own, without writing to the disk."""
        if program_folder is not None and _device(program_folder) != _device(self.root):
            needs = replace(needs, program=0, final_save=0)
            program_folder = None
        self._claim = self._claim.model_copy(
            update={"needs": needs, "program_folder": program_folder, "takes_turns": takes_turns}
        )

    def revise(self, needs: Needs) -> None:
        """Take these needs as this process's own, and tell the others."""
        self._publish({"needs": needs})

    def _publish(self, changes: dict[str, object]) -> None:
        with self._lock:
            claim = self._claim.model_copy(update=changes)
            if claim != self._claim:
                self._claim = claim
                self._is_published = False
                self.refit()

    def check(self) -> None:
        """Raise `ConfigError` if the host lacks room for the least that its processes need."""
        with self._lock:
            self._add_up()
            if text := refusal(self._host, self._disk, self._memory, self.root.parent):
                raise ConfigError(text)

    def refit(self) -> Budget:
        """Return the budget for the processes' present needs, after telling them its own."""
        with self._lock:
            if not (self._is_published or self._is_closed):
                self._has_files = True
                with suppress(OSError):  # on a full disk; it is tried again
                    self.root.mkdir(parents=True, exist_ok=True)
                    _overwrite(self.root / NEEDS, self._claim.model_dump_json())
                    self._is_published = True
            self._add_up()
            self.budget = fit(self._host, self._disk, self._memory)
            return self.budget

    def line(self) -> str | None:
        """Return the line that tells the user what the host does without, if anything."""
        return budget_line(self._host, self.budget, self._disk, self.root.parent)

    @property
    def host_bytes(self) -> int:
        """The disk space that the host's processes would use."""
        return self._host.disk

    def _add_up(self) -> None:
        claims = self._claims(with_ended=True)  # their files stay, and they may return
        self._host = total(claim.needs for claim in claims.values())
        self._program_folders |= {c.program_folder for c in claims.values() if c.program_folder}
        limits = [claim.limit for claim in claims.values() if claim.limit is not None]
        if limits and (self._limit is None or min(limits) < self._limit):
            self._limit = min(limits)
            self._disk = 0
        free = self.free_bytes()
        self._disk = max(self._disk, free)
        if self._disk < self._host.disk:  # else there is no need to walk through the folders
            held = bytes_in(claims) + _held_by_programs(claims.values())
            # The model of an earlier end stays until the new one is whole.
            held -= bytes_in(root / PROGRAM_MODEL for root in claims)
            free = min(free, self.free_bytes())  # files may have come or gone meanwhile
            self._disk = max(self._disk, free + held)

    def _claims(self, *, with_ended: bool = False) -> dict[Path, RoomClaim]:
        """Return the claims of the run's processes on this disk, by their folders.

        Needs that several have in common count once, and memory only where it is this machine's.
        """
        paths = [path for run in folders_here(self.root.parent) for path in run.glob(f"*/{NEEDS}")]
        device = _device(self.root)
        found = {}
        for path in paths:
            with suppress(OSError, ValueError):  # its process is writing it, or has ended
                claim = RoomClaim.model_validate_json(path.read_bytes())
                is_own = path.parent.resolve() == self.root.resolve()
                if claim.run_id == self._claim.run_id and _device(path) == device and not is_own:
                    found[path.parent.resolve()] = claim
        if with_ended:
            found = self._known_claims = self._known_claims | found
        claims = {self.root: self._claim}
        for root, claim in found.items():
            needs = replace(claim.needs, memory=0)  # its state is allocated, or about to be
            if claim.machine != self._claim.machine:
                needs = replace(needs, memory_copy=0)
            folders = {other.program_folder for other in claims.values()} - {None}
            if claim.takes_turns and claim.program_folder in folders:
                needs = replace(needs, program=0, final_save=0)
            claims[root] = claim.model_copy(update={"needs": needs})
        return claims

    # ----------------------------------------------------------------------------------- free space

    def free_bytes(self) -> int:
        """Return the free bytes of the disk, within a quota that is known."""
        reported = self._reported_bytes()
        if self._limit is None:
            return reported
        return max(0, min(reported, self._limit - self._held_bytes()))

    @property
    def has_quota(self) -> bool:
        """True if a process of the run has found a limit that the disk does not report."""
        return self._limit is not None

    def finds_quota(self, size: int) -> bool:
        """Return whether `size` bytes do not fit although they seem to; the budget then shrinks."""
        if self._reported_bytes() < size or not hasattr(os, "posix_fallocate"):  # not Linux
            return False
        measured = _room_up_to(size, self.root)
        if measured < size:
            self._publish({"limit": self._held_bytes() + measured})
        return measured < size

    def look_for_quota(self, size: int) -> None:
        """Call `finds_quota` before a write, if that takes no time, and no room from others."""
        if self._allocates_at_once and self._reported_bytes() > 4 * (size + self._host.disk):
            self.finds_quota(size)

    def _held_bytes(self) -> int:
        return bytes_in([*folders_here(self.root.parent), *self._program_folders])

    def _reported_bytes(self) -> int:
        """Return the free bytes that the disk reports; those of a vast one if it does not say."""
        with suppress(OSError):  # a write then says what is wrong
            usage = shutil.disk_usage(_existing(self.root))
            if usage.total:  # some FUSE file systems report no size
                return usage.free
        return 1 << 62

    def owed_bytes(self, *, until_end: bool = False) -> int:
        """Return the free bytes that the results and the programs' own files are yet to take.

        Args:
            until_end: leave out what is written only at the run's end.
        """
        claims = self._claims()
        owed = -_held_by_programs(claims.values())
        for root, claim in claims.items():
            owed += claim.needs.program
            if claim.awaits_result and not until_end:
                unreserved = max(0, claim.needs.result - bytes_in([root / RESERVED]))
                owed += unreserved + claim.needs.final_save
        return owed

    def reserve(self) -> None:
        """Hold the result's room from now on, as far as the disk and its file system allow."""
        with self._lock:
            self._publish({"awaits_result": True})
            self._holds_reserve = True
            self.renew_reserve()

    def renew_reserve(self) -> None:
        """Try again to hold the result's room, if the disk was full."""
        with self._lock:
            missing = self.needs.result - bytes_in([self.root / RESERVED])
            if self._holds_reserve and 0 < missing <= self.free_bytes():
                with suppress(OSError):
                    _allocate(self.root / RESERVED, self.needs.result)
                self._allocates_at_once |= (self.root / RESERVED).exists()

    def lend_reserve(self) -> None:
        """Free the result's room until `renew_reserve`."""
        with self._lock, suppress(OSError):
            (self.root / RESERVED).unlink()

    @contextmanager
    def released(self) -> Iterator[None]:
        """Free the result's room for a block that writes it; the run's other files keep off it."""
        self._publish({"awaits_result": True})
        self._remove_reserve()
        try:
            yield
        finally:
            self._publish({"awaits_result": False})

    def _remove_reserve(self) -> None:
        with self._lock:
            self._holds_reserve = False
            self.lend_reserve()

    def close(self) -> None:
        """Give the process's room up, as it ends."""
        with self._lock:
            if self._has_files:  # a refused one leaves the folder alone
                self._remove_reserve()
                with suppress(OSError):
                    (self.root / NEEDS).unlink()
            self._is_closed = True


def bytes_in(paths: Iterable[Path]) -> int:
    """Return the bytes of these files and folders; those with several names count once."""
    sizes = {}
    for path in paths:
        below = (Path(folder, name) for folder, _, names in os.walk(path) for name in names)
        for file in below if path.is_dir() else [path]:
            with suppress(OSError):  # it is gone
                status = file.lstat()
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


def _held_by_programs(claims: Iterable[RoomClaim]) -> int:
    """Return the part of their `Needs.program` that is on the disk already."""
    needed = Counter[Path]()
    for claim in claims:
        if claim.program_folder is not None and claim.needs.program:
            needed[claim.program_folder] += claim.needs.program
    held = 0
    for folder, most in needed.items():
        saved = (path for pattern in _TRAINER_FILES for path in folder.glob(pattern))
        held += min(most, bytes_in(saved))
    return held


def _existing(path: Path) -> Path:
    """Return a path, or the nearest of its parents that exists."""
    path = path.absolute()
    return next(folder for folder in (path, *path.parents) if os.path.exists(folder))  # noqa: PTH110


def _device(path: Path) -> int:
    return _existing(path).stat().st_dev


def _overwrite(path: Path, text: str) -> None:
    """Write a small file in place, which also works on a full disk."""
    path.touch()
    with path.open("r+b", buffering=0) as file:
        file.write(text.encode())
        file.truncate()


def _room_up_to(size: int, folder: Path) -> int:
    """Return how many of `size` bytes a file in a folder can take; all if it cannot be tried."""
    step = size // _MEASURING_STEPS + 1
    taken = 0
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            while taken < size:
                os.posix_fallocate(file.fileno(), taken, step)
                os.fsync(file.fileno())  # a file server may refuse only now
                taken += step
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return taken
    return size


def _allocate(path: Path, size: int) -> None:
    """Make a file that takes `size` bytes of its disk, or none if that cannot be done at once.

    `os.posix_fallocate` would write to each block where the file system cannot allocate them.
    """
    fallocate = getattr(ctypes.CDLL(None), "fallocate", None)
    if fallocate is None:  # not Linux
        return
    with path.open("ab") as file:
        has_failed = fallocate(file.fileno(), 0, ctypes.c_int64(0), ctypes.c_int64(size))
    if has_failed:
        path.unlink()
