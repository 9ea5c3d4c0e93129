"""Checkpoints that are being written, and the one that a resumed run continues from.

Nothing waits for a checkpoint, so checkpoints do not change a run. Where all
workers pass the same boundaries, a checkpoint has their states at one of these. In a run with
syncers, workers are saved at their next boundaries, and syncers after their next merges; one
checkpoint is written at a time.
"""

from collections.abc import Callable

from gossamer.comm.context import MethodState
from gossamer.comm.state import below
from gossamer.sim.checkpoint import CheckpointWriter, Content, Saved
from gossamer.sim.run_state import RunState


class Snapshots:
    """All checkpoints of a run that are open now.

    Args:
        can_be_saved: whether no worker is joining or leaving, so that a checkpoint may begin.
        observed: returns the state of the measurements (`sim.boundaries`).
        restore: restores that state, once all processes of a resumed run have continued.
        saved: the checkpoint of such a run.
    """

    def __init__(
        self,
        run: RunState,
        can_be_saved: Callable[[], bool],
        observed: Callable[[], Content],
        restore: Callable[[Content], None],
        saved: Saved | None,
    ) -> None:
        self._run = run
        self._can_be_saved = can_be_saved
        self._observed = observed
        self._restore = restore
        self._saved = saved
        self._absent = set(saved.resuming) if saved is not None else set()
        self._open: dict[int, CheckpointWriter] = {}

    @property
    def is_resuming(self) -> bool:
        """Return whether a process of a resumed run has yet to reach its saved instant."""
        return bool(self._absent)

    def resume(self, peer_id: int) -> None:
        """Restore the letters of a process that has reached its saved instant."""
        assert self._saved is not None
        saved = self._saved.processes[peer_id]
        self._run.letters.boxes[peer_id].refill(saved.letters, below("letters.", saved.tensors))
        self._absent.remove(peer_id)
        if not self._absent:
            self._restore(self._saved.observed)
            self._saved = None

    def pass_boundary(self, worker: int, state: MethodState, *, begins: bool) -> int | None:
        """Save a worker at its boundary, if an open checkpoint needs it; see `save`.

        `begins`: a checkpoint is to begin here, if one can.
        """
        index, run = state.rounds_completed, self._run
        is_taken = bool(run.syncers and self._open)
        if begins and not is_taken and not self.is_resuming and self._can_be_saved():
            self._open[index] = CheckpointWriter.begin(run, index)
        return self.save(worker, state)

    def save(self, peer_id: int, state: MethodState) -> int | None:
        """Add a process to the open checkpoint that needs it, if any.

        Returns the checkpoint's round if this completes it, else None.
        """
        run = self._run
        for index, writer in self._open.items():
            is_due = index == state.rounds_completed or bool(run.syncers)
            if is_due and peer_id in writer.here and peer_id not in writer.processes:
                writer.add(run, peer_id, state)
                if writer.is_complete:
                    del self._open[index]
                    writer.commit(run, self._observed())
                    return index
        return None

    def abandon(self) -> None:
        """Drop unfinished checkpoints, as a process has ended, returned or been evicted."""
        for writer in self._open.values():
            writer.abandon(self._run)
        self._open.clear()
