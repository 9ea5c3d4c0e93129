"""Saves a worker's checkpoints: at once, or from a copy of its state while it trains.

One checkpoint is written at a time. If the next one is due before that has ended, the worker waits,
and none is skipped: all workers save the same rounds, and so can resume from a common one. The
copy's memory is kept from one checkpoint to the next, as filling new pages takes longer than the
copy itself. Where a round outlasts the grace period, that memory also holds a recent boundary
between two checkpoints, which SIGTERM has written.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median_low
from typing import Any, Protocol, TypeVar

from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.cluster.storage.checkpoint import Snapshot, WorkerCheckpoints
from gossamer.cluster.storage.host_copies import HostCopies
from gossamer.notices import notify
from gossamer.utils.units import format_bytes

R = TypeVar("R")

UNSAVED_AT_MOST_S = 600.0  # long enough to make room on a disk
NOTICEABLE_S = 1.0  # shorter waits for the disk, in all, are not worth a warning
HOLDING_SHARE = 0.01  # of the time, at most, for copies that only SIGTERM needs
_COPYING = "copying its state for a checkpoint"
_SAVING = "saving a checkpoint"


class InThread(Protocol):
    """Runs work in the thread that may read the replica; see `Process._in_thread`."""

    def __call__(self, what: str, work: Callable[..., R], *args: Any) -> Awaitable[R]:
        """Return the result of `work(*args)`."""


class Saver:
    """Writes the checkpoints of one worker.

    Args:
        on_saved: called after each checkpoint that was written.
    """

    def __init__(
        self,
        checkpoints: WorkerCheckpoints,
        progress: ProcessProgress,
        *,
        in_thread: InThread,
        on_saved: Callable[[], None] = lambda: None,
    ) -> None:
        self._checkpoints = checkpoints
        self._progress = progress
        self._in_thread = in_thread
        self._on_saved = on_saved
        self._copies = HostCopies()
        self._writing: asyncio.Task[None] | None = None
        self._afterwards: list[Callable[[], None]] = []
        self._unsaved_since_s = math.inf  # the first of the consecutive failed checkpoints
        self._waited_s = 0.0  # for the disk, when the next checkpoint was due
        self._has_warned_of_memory = False
        self._costs_s: deque[float] = deque(maxlen=3)
        self._began_s = 0.0  # the newest checkpoint
        self._held: Snapshot | None = None  # a copy that is not written
        self._next_hold_s = 0.0
        self.saved_round = 0
        """The round of the checkpoint that the worker has last written or loaded."""
        self.writing_round: int | None = None
        """The round of the checkpoint that is being written from a copy."""

    @property
    def cost_s(self) -> float:
        """Return the usual time for copying and writing a checkpoint; 0 before the first."""
        return median_low(self._costs_s or [0.0])

    async def save(self, take: Callable[[], Snapshot], *, is_last: bool = False) -> None:
        """Write a checkpoint straight from the state, and return when it is on disk.

        Args:
            take: returns the state, uncopied.
            is_last: no later checkpoint makes up for this one, so a failure raises `OSError`.
        """
        await self.close()
        self._began_s = time.monotonic()
        snapshot = await self._in_thread(_SAVING, take)
        writing = self._in_thread(_SAVING, self._checkpoints.write, snapshot)
        await self._written(writing, snapshot.number, is_last=is_last)

    async def save_in_background(self, take: Callable[[], Snapshot], workers_here: int) -> None:
        """Copy the state, and start writing the copy; without room for one, do as `save` does.

        Args:
            workers_here: workers on this machine, each of which makes such a copy.
        """
        await self._wait_for_disk()
        self._began_s, self._held = time.monotonic(), None
        copy = await self._in_thread(_COPYING, self._copy, take, workers_here)
        if copy is None:
            await self.save(take)
        else:
            self._start_writing(copy)

    async def hold(self, take: Callable[[], Snapshot], workers_here: int) -> None:
        """Copy the state for `write_held`, if there is room and time for that."""
        began_s = time.monotonic()
        if self.writing_round is None and began_s >= self._next_hold_s:
            self._held = None
            self._held = await self._in_thread(_COPYING, self._copy, take, workers_here)
            self._next_hold_s = began_s + (time.monotonic() - began_s) / HOLDING_SHARE

    def write_held(self) -> None:
        """Start writing the copy that `hold` has made since the last checkpoint, if any."""
        if self._held is not None:
            self._start_writing(self._held)
            self._began_s, self._held = time.monotonic(), None

    def _start_writing(self, copy: Snapshot) -> None:
        self.writing_round = copy.number
        self._writing = asyncio.create_task(self._write(copy), name="saving")

    def _copy(self, take: Callable[[], Snapshot], workers_here: int) -> Snapshot | None:
        snapshot = take()
        shortage = self._copies.shortage(snapshot.tensors, workers_here)
        if shortage is None:
            return snapshot._replace(tensors=self._copies.of(snapshot.tensors))
        if not self._has_warned_of_memory:
            self._has_warned_of_memory = True
            notify(
                "saving_lacks_memory",
                f"training waits while checkpoints are written: copies of the state would take "
                f"{format_bytes(shortage.needed)} on this machine, more than half of the "
                f"{format_bytes(shortage.free)} that are free. A larger `checkpoint_every` makes "
                f"these waits rarer",
            )
        return None

    async def _wait_for_disk(self) -> None:
        """Wait for the previous checkpoint, and warn once if that holds training up."""
        earlier = self.writing_round
        if earlier is not None and self._waited_s < NOTICEABLE_S:
            assert self._writing is not None
            began_s = time.monotonic()
            done, _ = await asyncio.wait([self._writing], timeout=NOTICEABLE_S - self._waited_s)
            self._waited_s += time.monotonic() - began_s if done else NOTICEABLE_S
            if self._waited_s >= NOTICEABLE_S:
                notify(
                    "slow_disk",
                    f"training waits for the disk: the checkpoint of round {earlier} was still "
                    f"being written to {self._checkpoints.root} when the next one was due. Raise "
                    f"`checkpoint_every`, or choose a faster disk",
                )
        await self.finish()

    async def _write(self, copy: Snapshot) -> None:
        writing = asyncio.to_thread(self._progress.run, _SAVING, self._checkpoints.write, copy)
        try:
            await self._written(writing, copy.number)
        finally:
            self.writing_round = None
            calls = self._afterwards
            self._afterwards = []
        for call in calls:
            call()

    def when_written(self, call: Callable[[], None]) -> None:
        """Call a function after the checkpoint that is being written; now, if there is none."""
        if self.writing_round is None:
            call()
        else:
            self._afterwards.append(call)

    def check(self) -> None:
        """Raise the error with which writing in the background has ended, if it has."""
        if self._writing is not None and self._writing.done():
            done = self._writing
            self._writing = None
            done.result()

    async def finish(self) -> None:
        """Wait for the checkpoint that is being written, if there is one. Raises its error."""
        if self._writing is not None:
            await asyncio.wait([self._writing])  # the write survives a cancellation
            self.check()

    async def close(self) -> None:
        """Do as `finish` does, and free the copy's memory. Saving may continue afterwards."""
        self._held = None
        await self.finish()
        self._copies.release()

    async def _written(
        self, writing: Awaitable[Path], number: int, *, is_last: bool = False
    ) -> None:
        """Wait until a checkpoint is written.

        If one fails that is not the last, training continues for a while: the disk may have room
        again by the next one, or the file server be back.
        """
        try:
            await writing
        except OSError as error:
            now_s = time.monotonic()
            self._unsaved_since_s = min(now_s, self._unsaved_since_s)
            if is_last or now_s - self._unsaved_since_s >= UNSAVED_AT_MOST_S:
                raise
            notify(
                "checkpoint_failed",
                f"{error}; this worker trains on, tries again at its next checkpoint, and ends if "
                f"none can be written for {UNSAVED_AT_MOST_S:g} s",
                severity="error",
            )
            return
        self.saved_round = number
        self._costs_s.append(time.monotonic() - self._began_s)
        self._progress.mark("checkpoint")
        self._unsaved_since_s = math.inf
        self._on_saved()
