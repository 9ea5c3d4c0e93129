"""The files of a process's update log (`gossamer.comm.syncers.storage.update_log`).

Each entry is one file in `.updates-1/`, whose number is the layout's version. Its name is the
entry's label, and it holds the entry's bytes, followed by the CRC-32 of the name and those bytes.
A thread writes them, so that no merge waits for the disk.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import cached_property, partial
from pathlib import Path

import torch
from torch import Tensor

from gossamer.comm.syncers.storage.update_log import LogEntry, UpdateLog
from gossamer.notices import notify_once
from gossamer.utils.run_files import UPDATE_LOG

_CRC_BYTES = 4
_QUEUED_SHARE = 1 / 16  # of the weights' bytes; one dense update of all fragments is less
_QUEUED_BYTES_LEAST = 1 << 24
_CHECKPOINT_SIZE = 5  # in copies of the weights: two of them, two moments, and the rest


def _crc(entry: LogEntry, content: Tensor) -> bytes:
    of_name = zlib.crc32(entry.name.encode())
    return zlib.crc32(content.numpy().data, of_name).to_bytes(_CRC_BYTES, "little")


class UpdateFiles:
    """A `LogStore` in a process's folder, which leaves the room of a checkpoint free.

    Args:
        model_bytes: returns the size of the weights that the process holds.
        is_connected: returns whether the process hears the coordinator. If not, the run may go on
            without these merges, so the log keeps its snapshots from before them.
    """

    def __init__(
        self,
        root: Path,
        model_bytes: Callable[[], int],
        is_connected: Callable[[], bool] = lambda: True,
    ) -> None:
        self._is_connected = is_connected
        self._folder = root / UPDATE_LOG
        self._model_bytes = model_bytes
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="gossamer-update-log")
        self._queued: dict[LogEntry, Tensor] = {}

    @cached_property
    def log(self) -> UpdateLog:
        """The log in these files."""
        return UpdateLog(self)

    def entries(self) -> list[LogEntry]:
        found = []
        with suppress(OSError):  # there is no log yet
            for path in self._folder.iterdir():
                with suppress(ValueError):  # a file that is not ours
                    entry = LogEntry.named(path.name)
                    if path.stat().st_size == entry.num_bytes + _CRC_BYTES:
                        found.append(entry)
                    else:  # a torn snapshot must not replace the whole one before it
                        path.unlink()
        return found

    def accepts(self, entry: LogEntry) -> bool:
        # Snapshots count apart, as the updates that come during a long one must not be dropped.
        alike = [e for e in list(self._queued) if bool(e.num_updates) == bool(entry.num_updates)]
        bytes_max: float = _QUEUED_BYTES_LEAST
        if entry.num_updates:
            bytes_max = max(bytes_max, _QUEUED_SHARE * self._model_bytes())
        has_time = sum(e.num_bytes for e in alike) < bytes_max
        if entry.num_updates:
            return has_time
        # Updates alone still serve other processes, so a snapshot must not cost them their room.
        return has_time and self._is_connected() and self._has_room(entry)

    def _has_room(self, entry: LogEntry) -> bool:
        needed = entry.num_bytes + _CHECKPOINT_SIZE * self._model_bytes()
        with suppress(OSError):  # the write then says what is wrong
            return shutil.disk_usage(self._folder.parent).free >= needed
        return True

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
            shutil.rmtree(self._folder, ignore_errors=True)  # checkpoints need the room more
            notify_once(
                "update_log_failed",
                f"the update log in {self._folder} is dropped ({error.strerror or error}), so a "
                f"restart may send the whole model over the links; free some room on that disk",
            )
        finally:
            del self._queued[entry]

    def _write_file(self, entry: LogEntry, content: Tensor) -> None:
        self._folder.mkdir(exist_ok=True)
        if not self._has_room(entry):
            raise OSError("the next checkpoint needs its room")
        with (self._folder / entry.name).open("wb") as file:
            file.write(content.numpy().data)
            file.write(_crc(entry, content))
            if not entry.num_updates:  # the snapshot before it is removed next
                file.flush()
                os.fsync(file.fileno())

    def read(self, entry: LogEntry) -> Tensor | None:
        queued = self._queued.get(entry)
        if queued is not None:
            return queued
        path = self._folder / entry.name
        with suppress(OSError), path.open("rb") as file:
            if path.stat().st_size == entry.num_bytes + _CRC_BYTES:
                content = torch.empty(entry.num_bytes, dtype=torch.uint8, device="cpu")
                file.readinto(content.numpy().data)
                if file.read() == _crc(entry, content):
                    return content
        return None

    def remove(self, entry: LogEntry) -> None:
        self._submit(partial((self._folder / entry.name).unlink, missing_ok=True))

    async def close(self, *, keep: bool) -> None:
        """Wait for the writes; remove the files unless the process may return and need them."""
        with suppress(RuntimeError):  # the interpreter is exiting, and has waited for the thread
            await asyncio.wrap_future(self._writer.submit(self._finish, keep=keep))
        self._writer.shutdown(wait=False)

    def _finish(self, *, keep: bool) -> None:
        if not keep:
            shutil.rmtree(self._folder, ignore_errors=True)
