"""The last checkpoint of a program's run, which is written beside the code after its loop.

Only a longer run needs that checkpoint, and a disk takes minutes for a large one. So the worker
copies its state to host memory at the last boundary, writes the model, and lets the loop end. The
program may then change or free its model and its optimizer. A thread writes the copy, and Python's
exit waits for it. A failure is a warning, as the run's model is safe.
"""

import concurrent.futures.thread  # noqa: F401 - its exit handler must run after this module's
import threading
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import copy_context
from pathlib import Path

from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.disk_room import DiskRoom
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.core.tensors.host_memory import return_unused_memory
from gossamer.errors import GossamerError
from gossamer.notices import notify
from gossamer.training.sharding import ShardedTensor

LACKS_LAST = "a longer run would go on from an earlier state"
"""The consequence of a last checkpoint that has failed."""

_HEAD_START_S = 5.0  # of the loop's end; one that takes longer waits for a link
_QUIET_S = 5.0  # a shorter wait needs no explanation

_pending: list[LastCheckpoint] = []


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
