"""Writing a checkpoint of a large model takes long, and should not hold up training.

So a worker can copy its state to host memory and write the copy in the background, instead of
writing directly. One checkpoint is written at a time. If the next is due before that has ended, the
worker waits, and none is skipped: all workers save the same rounds, and so can resume from a common
one.

The copy's memory is reused from one checkpoint to the next, as filling new pages takes longer than
the copy itself. If a round takes longer than the grace period after SIGTERM, that memory also holds
the state of a recent round between checkpoints, which is written if SIGTERM comes.

A checkpoint that cannot be written is reported to the user, and raises no error.

The last checkpoint of a program's run is written beside the code after its loop. Only a longer run
needs it, and a disk takes minutes for a large one. So the worker copies its state to host memory at
the last boundary, writes the model, and lets the loop end. The program may then change or free its
model and its optimizer. A thread writes the copy, and Python's exit waits for it. A failure is a
warning, as the run's model is safe.
"""

import asyncio
import concurrent.futures.thread  # noqa: F401 - its exit handler must run after this module's
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.disk_room import DiskRoom
from gossamer.cluster.checkpoints.host_copies import HostCopies
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.process.trainer import InThread, ProcessProgress
from gossamer.comm.tasks import uninterrupted
from gossamer.core.tensors.host_memory import return_unused_memory
from gossamer.core.units import format_bytes
from gossamer.errors import GossamerError
from gossamer.notices import Level, notify
from gossamer.training.sharding import ShardedTensor

LACKS_LAST = "a longer run would go on from an earlier state"
"""The consequence of a last checkpoint that has failed."""

_HEAD_START_S = 5.0  # of the loop's end; one that takes longer waits for a link
_QUIET_S = 5.0  # a shorter wait needs no explanation

_pending: list[LastCheckpoint] = []
NOTICEABLE_S = 1.0  # shorter waits for the disk, in all, are not worth a warning
HOLDING_SHARE = 0.01  # of the time, at most, for copies that only SIGTERM needs
_COPYING = "copying its state for a checkpoint"
_SAVING = "saving a checkpoint"
_POLL_S = 0.1


class LastCheckpoint:
    """Writes and uploads a copy of a worker's last state, and then releases the worker's folder.

    The ranks of a site stay connected until then, as each has its own part of the copy.
    Nothing that it is given may refer to the program's model, whose memory the program may need.
    """

    def __init__(
        self,
        copy: Snapshot,
        checkpoints: WorkerCheckpoints,
        uploads: UrlCopy | None,
        room: DiskRoom,
    ) -> None:
        self._free_bytes = room.free_bytes
        room.root = room.root.absolute()
        checkpoints.root = checkpoints.root.absolute()  # the program may change its directory
        checkpoints.has_other_writer = True  # `run.keep_model()`
        self.root = checkpoints.root
        self._loop_has_ended = threading.Event()
        self._is_awaited = threading.Event()
        afterwards = ExitStack()
        afterwards.callback(_pending.remove, self)
        afterwards.callback(checkpoints.release)
        parameters = copy.tensors["parameters"]
        if isinstance(parameters, ShardedTensor):
            afterwards.callback(parameters.group.keep_open())
        _pending.append(self)
        self._thread = threading.Thread(
            target=copy_context().run,
            args=[self._save, copy, checkpoints.write, uploads, afterwards],
            name="gossamer-last-checkpoint",
            daemon=True,
        )
        self._thread.start()

    def begin(self) -> None:
        """Note that the program's loop has ended, so the disk is free."""
        self._loop_has_ended.set()

    def finish(self) -> None:
        """Wait until the checkpoint is written and uploaded, or has failed."""
        self._loop_has_ended.set()
        self._is_awaited.set()
        self._thread.join(_QUIET_S)
        if self._thread.is_alive():
            text = f"the model is saved; waiting for the last checkpoint in {self.root}"
            text += ", which only a longer run needs"
            notify("waits_for_checkpoint", text, severity="info")
            self._thread.join()

    def _save(
        self,
        copy: Snapshot,
        write: Callable[[Snapshot], object],
        uploads: UrlCopy | None,
        afterwards: ExitStack,
    ) -> None:
        with afterwards:
            self._loop_has_ended.wait(_HEAD_START_S)
            if not self._leaves_room(copy):
                self._is_awaited.wait()
            if not self.root.is_dir():  # the program has removed it, and wants none of it back
                return
            try:
                write(copy)
            except (OSError, GossamerError) as error:
                notify("checkpoint_failed", f"{error}; {LACKS_LAST}")
                return
            finally:
                copy.tensors.clear()
                return_unused_memory()
            if uploads is not None:
                self._loop_has_ended.wait()  # and with it the upload of the model
                uploads.copy_checkpoints()

    def _leaves_room(self, copy: Snapshot) -> bool:
        """Return whether the program could still save its model itself; if not, that goes first."""
        return self._free_bytes() >= copy.num_bytes + copy.tensors["parameters"].nbytes


def finish_last_checkpoints(root: Path | None = None) -> None:
    """Wait for this process's last checkpoints: those in a worker's folder, or else all."""
    for last in list(_pending):
        if root is None or last.root.resolve() == root.resolve():
            last.finish()


# Functions of `atexit` run too late: executors refuse an upload by then.
threading._register_atexit(finish_last_checkpoints)  # type: ignore[attr-defined]


class _Consequence(NamedTuple):
    """The consequence of a failed checkpoint, as the user is told it."""

    text: str
    severity: Level


_TRAINS_ON = _Consequence("this worker trains on, and tries again at its next checkpoint", "error")
_ENDS = _Consequence(LACKS_LAST, "warning")


class Saver:
    """Writes one worker's checkpoints, either directly or in the background from a copy.

    Args:
        write: writes a checkpoint within the host's budget; None: as it is.
        on_saved: called after each checkpoint that was written.
    """

    def __init__(
        self,
        checkpoints: WorkerCheckpoints,
        progress: ProcessProgress,
        *,
        in_thread: InThread,
        write: Callable[[Snapshot], object] | None = None,
        on_saved: Callable[[], None] = lambda: None,
    ) -> None:
        self._checkpoints = checkpoints
        self._write_files = write or checkpoints.write
        self._progress = progress
        self._in_thread = in_thread
        self._on_saved = on_saved
        self._copies = HostCopies()
        self._writing: asyncio.Task[None] | None = None
        self._afterwards: list[Callable[[], None]] = []
        self._waited_s = 0.0  # for the disk, when the next checkpoint was due
        self._has_warned_of_memory = False
        self._costs_s: deque[float] = deque(maxlen=3)
        self._began_s = 0.0  # when saving the latest checkpoint began
        self._held: Snapshot | None = None  # a copy in memory, written only at SIGTERM
        self._next_hold_s = 0.0
        self._abandoned_round: int | None = None
        self.saved_round = 0
        """The round of the checkpoint that the worker has last written or loaded."""
        self.failure = ""
        """Why the latest checkpoint was not written; empty if it was."""
        self.writing_round: int | None = None
        """The round of the checkpoint that is being written from a copy."""
        self.last: Snapshot | None = None
        """The copy that `hold_last` has made, until it is written."""

    @property
    def cost_s(self) -> float:
        """Return the usual time for copying and writing a checkpoint; 0 before the first."""
        return median_low(self._costs_s or [0.0])

    async def save(self, take: Callable[[], Snapshot], *, is_last: bool = False) -> None:
        """Write a checkpoint directly from the training state, and return when it is on disk.

        Args:
            take: returns the state, uncopied.
            is_last: the worker then stops, and tells of a `failure` in its own last line.
        """
        await self._save_directly(take, None if is_last else _TRAINS_ON)

    async def save_last(self, take: Callable[[], Snapshot]) -> None:
        """Write the checkpoint of the run's end as `save` does."""
        await self._save_directly(take, _ENDS)

    async def _save_directly(
        self, take: Callable[[], Snapshot], if_failed: _Consequence | None
    ) -> None:
        await self.close()
        self._began_s = time.monotonic()
        snapshot = await self._in_thread(_SAVING, take)
        writing = self._in_thread(_SAVING, self._write_files, snapshot)
        await self._written(writing, snapshot.number, if_failed)

    async def abandon(self) -> None:
        """End the background checkpoint write, if any, without waiting for the rest of it."""
        self._abandoned_round = self.writing_round
        while self._writing is not None and self.writing_round is not None:
            await asyncio.to_thread(self._checkpoints.interrupt_write, self.writing_round)
            await asyncio.wait([self._writing], timeout=_POLL_S)
        self._abandoned_round = None

    async def hold_last(self, take: Callable[[], Snapshot], workers_here: int) -> None:
        """Copy the state at the run's end to `last`; without the memory for that, write it now."""
        await self.finish()
        self._held = None
        self.last = await self._in_thread(_COPYING, self._copy, take, workers_here)
        if self.last is None:
            await self.save_last(take)

    async def write_last(self) -> None:
        """Write `last`, if there is one, even if the caller is cancelled."""
        if self.last is None:
            return
        self._began_s = time.monotonic()
        self.writing_round = self.last.number
        writing = asyncio.create_task(self._write(self.last, _ENDS), name="saving")
        self.last = None
        with suppress(GossamerError):  # a rank has ended, which is why the ending has failed
            await uninterrupted(writing)

    async def save_in_background(self, take: Callable[[], Snapshot], workers_here: int) -> None:
        """Copy the training state to host memory, and write it as a checkpoint in the background.

        Without enough memory for the copy, this blocks and writes directly, as `save` does.

        Args:
            workers_here: workers on this machine, each of which makes such a copy.
        """
        await self._wait_for_disk()
        self._began_s, self._held = time.monotonic(), None
        copy = await self._in_thread(_COPYING, partial(self._copy, stages=True), take, workers_here)
        if copy is None:
            await self.save(take)
        else:
            self._start_writing(copy)

    async def hold(self, take: Callable[[], Snapshot], workers_here: int) -> None:
        """Keep a copy of the training state in memory, which `write_held` can save at SIGTERM.

        No copy is made if memory is short, a checkpoint is being written, or copying would take
        more than `HOLDING_SHARE` of the time.
        """
        began_s = time.monotonic()
        if self.writing_round is None and began_s >= self._next_hold_s:
            self._held = None
            self._held = await self._in_thread(_COPYING, self._copy, take, workers_here)
            self._next_hold_s = began_s + (time.monotonic() - began_s) / HOLDING_SHARE

    def write_held(self) -> None:
        """Start writing the in-memory copy of the state (see `hold`) as a checkpoint, if any."""
        if self._held is not None:
            self._start_writing(self._held)
            self._began_s, self._held = time.monotonic(), None

    def _start_writing(self, copy: Snapshot) -> None:
        self.writing_round = copy.number
        self._writing = asyncio.create_task(self._write(copy, _TRAINS_ON), name="saving")

    def _copy(
        self, take: Callable[[], Snapshot], workers_here: int, *, stages: bool = False
    ) -> Snapshot | None:
        snapshot = take()
        shortage = self._copies.shortage(snapshot.tensors, workers_here)
        if shortage is None:
            tensors = self._copies.of(snapshot.tensors, staging_workers=workers_here * stages)
            return snapshot._replace(tensors=tensors)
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
        """Wait until the previous checkpoint is written, and warn once if that delays training."""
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

    async def _write(self, copy: Snapshot, if_failed: _Consequence) -> None:
        def write() -> None:
            self._copies.finish()
            self._write_files(copy)

        writing = asyncio.to_thread(self._progress.run, _SAVING, write)
        try:
            await self._written(writing, copy.number, if_failed)
        finally:
            self.writing_round = None
            calls = self._afterwards
            self._afterwards = []
        for call in calls:
            call()

    def when_written(self, call: Callable[[], None]) -> None:
        """Call `call` once the checkpoint being written is done; at once if there is none."""
        if self.writing_round is None:
            call()
        else:
            self._afterwards.append(call)

    def check(self) -> None:
        """Raise the error of a background checkpoint write, if one has failed; never blocks."""
        if self._writing is not None and self._writing.done():
            done = self._writing
            self._writing = None
            done.result()

    async def finish(self) -> None:
        """Wait for the background checkpoint write, if any, and raise its error if it fails."""
        if self._writing is not None:
            await asyncio.wait([self._writing])  # the write survives a cancellation
            self.check()

    async def close(self) -> None:
        """Wait for the background checkpoint write, and free the memory used for state copies.

        Saving may continue afterwards.
        """
        self._held = None
        await self.finish()
        self._copies.release()

    async def _written(
        self, writing: Awaitable[object], number: int, if_failed: _Consequence | None
    ) -> None:
        """Await a checkpoint write, and record its success or report its failure.

        Args:
            if_failed: None if the caller tells the user.
        """
        try:
            await writing
        except OSError as error:
            if number == self._abandoned_round:
                return
            self.failure = str(error)
            if if_failed is not None:
                text = f"{error}; {if_failed.text}"
                notify("checkpoint_failed", text, severity=if_failed.severity)
            return
        self.saved_round = number
        self._costs_s.append(time.monotonic() - self._began_s)
        self._progress.mark("checkpoint")
        self.failure = ""
        self._on_saved()
