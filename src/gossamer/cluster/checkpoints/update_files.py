"""The files of a process's update log (`gossamer.decoupled.storage.update_log`).

Each entry is one file in `.updates-1/`, whose number is the layout's version. Its name is the
entry's label, and it holds the entry's bytes, followed by the CRC-32 of the name and those bytes.
A thread writes them, so that no merge waits for the disk.
"""

import asyncio
import math
import os
import shutil
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from gossamer.core.files.run_files import UPDATE_LOG
from gossamer.decoupled.storage.update_log import KEPT_COPIES, LogEntry, UpdateLog
from gossamer.notices import notify_once

_CRC_BYTES = 4
_QUEUED_SHARE = 1 / 16  # of the weights' bytes; one dense update of all fragments is less
_QUEUED_BYTES_LEAST = 1 << 24
_TIMED_BYTES_LEAST = 1 << 22  # a smaller file's time is mostly the disk's latency
_ASSUMED_BYTES = 1 << 24  # count as written at the next rate, so that no single write decides
_ASSUMED_BYTES_PER_S = 5e8


def _crc(entry: LogEntry, content: Tensor) -> bytes:
    of_name = zlib.crc32(entry.name.encode())
    return zlib.crc32(content.numpy().data, of_name).to_bytes(_CRC_BYTES, "little")


class LogFolder:
    """The `LogFiles` in a process's folder, which another process may be writing."""

    def __init__(self, root: Path) -> None:
        self._folder = root / UPDATE_LOG

    def _files(self) -> Iterator[tuple[LogEntry, bool]]:
        """Yield the entry of each file, and whether the file is complete."""
        with suppress(OSError):  # there is no log yet
            for path in self._folder.iterdir():
                with suppress(ValueError, OSError):  # a file that is not ours, or has just gone
                    entry = LogEntry.named(path.name)
                    yield entry, path.stat().st_size == entry.num_bytes + _CRC_BYTES

    def entries(self) -> list[LogEntry]:
        return [entry for entry, is_complete in self._files() if is_complete]

    def read(self, entry: LogEntry) -> Tensor | None:
        path = self._folder / entry.name
        with suppress(OSError), path.open("rb") as file:
            if path.stat().st_size == entry.num_bytes + _CRC_BYTES:
                content = torch.empty(entry.num_bytes, dtype=torch.uint8, device="cpu")
                file.readinto(content.numpy().data)
                if file.read() == _crc(entry, content):
                    return content
        return None


class UpdateFiles(LogFolder):
    """A `LogStore` in a process's own folder, which measures the disk as it writes.

    Args:
        model_bytes: returns the size of the weights that the process holds.
        is_connected: returns whether the process hears the coordinator. If not, the run may go on
            without these merges, so the log keeps its snapshots from before them.
        neighbours: in a syncer, returns the folders of the workers on its machine.
    """

    def __init__(
        self,
        root: Path,
        model_bytes: Callable[[], int],
        is_connected: Callable[[], bool] = lambda: True,
        neighbours: Callable[[], list[Path]] = list,
    ) -> None:
        super().__init__(root)
        self.limit_bytes = math.inf
        self._is_connected = is_connected
        self._model_bytes = model_bytes
        self._neighbours = neighbours
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="gossamer-update-log")
        self._queued: dict[LogEntry, Tensor] = {}
        self._log: UpdateLog | None = None
        self._timed_bytes = _ASSUMED_BYTES
        self._timed_s = _ASSUMED_BYTES / _ASSUMED_BYTES_PER_S
        self._free_bytes_least = 0  # after a failure, the room with which writes begin again

    @property
    def log(self) -> UpdateLog:
        """The log in these files."""
        if self._log is None:
            for entry, is_complete in self._files():
                if not is_complete:
                    with suppress(OSError):
                        (self._folder / entry.name).unlink()
            self._log = UpdateLog(self)
            self._log.neighbour = self._neighbour
        return self._log

    def _neighbour(self) -> LogFolder | None:
        return next((LogFolder(root) for root in self._neighbours() if root.is_dir()), None)

    def now_s(self) -> float:
        return time.monotonic()

    def byte_s(self) -> float:
        return self._timed_s / self._timed_bytes

    def accepts(self, entry: LogEntry) -> bool:
        # Snapshots count apart, as the updates that come during a long one must not be dropped.
        alike = [e for e in list(self._queued) if bool(e.num_updates) == bool(entry.num_updates)]
        bytes_max: float = _QUEUED_BYTES_LEAST
        if entry.num_updates:
            bytes_max = max(bytes_max, _QUEUED_SHARE * self._model_bytes())
        elif not self._is_connected():
            return False
        return sum(e.num_bytes for e in alike) < bytes_max and self._fits(entry)

    def _fits(self, entry: LogEntry) -> bool:
        with suppress(OSError):  # the write then says what is wrong
            free_bytes = shutil.disk_usage(self._folder.parent).free
            if free_bytes < entry.num_bytes:
                self._give_way("the disk is full")
            return free_bytes >= max(entry.num_bytes, self._free_bytes_least)
        return True

    def _give_way(self, reason: str) -> None:
        """Remove all files, as checkpoints need the room more; leave it to them from now on."""
        self._free_bytes_least = (KEPT_COPIES + 1) * self._model_bytes()
        shutil.rmtree(self._folder, ignore_errors=True)
        notify_once(
            "update_log_failed",
            f"the update log in {self._folder} is dropped ({reason}), so a restart may send the "
            f"whole model over the links; free some room on that disk",
        )

    def write(self, entry: LogEntry, content: Tensor) -> None:
        self._queued[entry] = content
        self._submit(partial(self._write_queued, entry))

    def _submit(self, work: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the log is closed, or the interpreter is exiting
            self._writer.submit(copy_context().run, work)

    def _write_queued(self, entry: LogEntry) -> None:
        try:
            self._write_file(entry, self._queued[entry])
        except OSError as error:
            self._give_way(str(error.strerror or error))
        finally:
            del self._queued[entry]

    def _write_file(self, entry: LogEntry, content: Tensor) -> None:
        self._folder.mkdir(exist_ok=True)
        crc = _crc(entry, content)
        is_timed = entry.num_bytes >= _TIMED_BYTES_LEAST
        began_s = self.now_s()
        with (self._folder / entry.name).open("wb") as file:
            file.write(content.numpy().data)
            file.write(crc)
            if is_timed or not entry.num_updates:  # the snapshot before it is removed next
                file.flush()
                os.fsync(file.fileno())
        if is_timed:
            self._timed_s += self.now_s() - began_s
            self._timed_bytes += entry.num_bytes

    def read(self, entry: LogEntry) -> Tensor | None:
        queued = self._queued.get(entry)
        return super().read(entry) if queued is None else queued

    def remove(self, entry: LogEntry) -> None:
        self._submit(partial((self._folder / entry.name).unlink, missing_ok=True))

    async def close(self, *, keep: bool) -> None:
        """Wait for the writes; remove the files unless the process may return and need them."""
        if keep and self._log is not None:
            self._log.flush()
        with suppress(RuntimeError):  # the interpreter is exiting, and has waited for the thread
            await asyncio.wrap_future(self._writer.submit(self._finish, keep=keep))
        self._writer.shutdown(wait=False)

    def _finish(self, *, keep: bool) -> None:
        if not keep:
            shutil.rmtree(self._folder, ignore_errors=True)
