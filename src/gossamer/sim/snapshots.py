"""Checkpoints that are being written, and the one that a resumed run continues from.

Nothing waits for a checkpoint, so a run has the same course with and without them. Where all
workers pass the same boundaries, a checkpoint has their states at one of these. Beside syncers,
workers are saved at their next boundaries, and syncers after their next merges; one checkpoint is
written at a time.
"""

from __future__ import annotations

from collections.abc import Callable

from gossamer.comm.context import MethodState
from gossamer.comm.state import below
from gossamer.sim.checkpoint import CheckpointWriter, Content, Saved
from gossamer.sim.run_state import RunState


class Snapshots:
    """All checkpoints of a run that are open now.

    Args:
        can_be_saved: whether nobody is on the way in or out, so that a checkpoint may begin.
        observed: gives what observers know.
        restore: gives it back to them, when all processes of a resumed run have gone on.
        saved: of such a run.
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
        self._absent = set(saved.going_on) if saved is not None else set()
        self._open: dict[int, CheckpointWriter] = {}

    @property
    def is_going_on(self) -> bool:
        """Return whether a process of a resumed run is still to come to where it was saved."""
        return bool(self._absent)

    def resume(self, peer_id: int) -> None:
        """A process is where it was saved: it has the letters that it had."""
        assert self._saved is not None
        mine = self._saved.places[peer_id]
        self._run.letters.boxes[peer_id].refill(mine.letters, below("letters.", mine.tensors))
        self._absent.remove(peer_id)
        if not self._absent:
            self._restore(self._saved.observed)
            self._saved = None

    def pass_boundary(self, worker: int, state: MethodState, *, begins: bool) -> int | None:
        """Save a worker at its boundary, where it is to be; see `save`.

        `begins`: a checkpoint is to begin here, if one can.
        """
        index, run = state.rounds_completed, self._run
        is_taken = bool(run.syncers and self._open)
        if begins and not is_taken and not self.is_going_on and self._can_be_saved():
            self._open[index] = CheckpointWriter.begin(run, index)
        return self.save(worker, state)

    def save(self, peer_id: int, state: MethodState) -> int | None:
        """Save a process that is at a point where it can be.

        Returns the round with which a checkpoint began that is complete by this.
        """
        run = self._run
        for index, writer in self._open.items():
            is_due = index == state.rounds_completed or bool(run.syncers)
            if is_due and peer_id in writer.here and peer_id not in writer.places:
                writer.add(run, peer_id, state)
                if writer.is_complete:
                    del self._open[index]
                    writer.commit(run, self._observed())
                    return index
        return None

    def abandon(self) -> None:
        """Drop unfinished checkpoints, as a process has ended, returned or been given up."""
        for writer in self._open.values():
            writer.abandon(self._run)
        self._open.clear()
