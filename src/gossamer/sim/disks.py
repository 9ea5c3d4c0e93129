"""Simulated disks, on which the checkpoints of workers and syncers survive a crash.

Where all workers are lost, the run continues from them, as in the cluster runtime.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.state import (
    below,
    moments_of,
    progress_of,
    put_back,
    state_scalars,
    state_tensors,
    tensors_by_name,
    with_tensors,
)
from gossamer.comm.syncers.storage.update_log import LogMemory
from gossamer.membership.lineage import series_of
from gossamer.membership.protocol import Saving, Series
from gossamer.membership.records import Offer
from gossamer.membership.settings import CHECKPOINTS_KEPT
from gossamer.sim.update_store import SimUpdateStore
from gossamer.training.devices import host_copy
from gossamer.training.replica import Replica

_LOG = "updates"
_UNWRITTEN = "unwritten"


@dataclass(frozen=True)
class MemoryCheckpoint:
    """A checkpoint in memory of one worker at a round boundary; the tensors are copies."""

    generation: int
    tensors: dict[str, Tensor]
    progress: dict[str, Any]
    scalars: dict[str, Any]
    left_out: Sequence[int] = ()  # see `Offer`

    @classmethod
    def of(cls, replica: Replica, state: MethodState, generation: int) -> MemoryCheckpoint:
        """Copy a worker's state."""
        tensors = tensors_by_name(replica, state_tensors(state)) | moments_of(replica)
        return cls(
            generation,
            {name: host_copy(tensor) for name, tensor in tensors.items()},
            progress_of(replica),
            state_scalars(state),
        )

    def restore(self, replica: Replica, kind: type[MethodState]) -> MethodState:
        """Restore the replica, and return the method's state, of its `kind`."""
        put_back(replica, self.tensors, self.progress)
        own = {name: tensor.clone() for name, tensor in below("state.", self.tensors).items()}
        return with_tensors(kind, own, self.scalars)


class Disk:
    """The newest checkpoints of one worker or syncer, by completed rounds.

    Args:
        every: rounds between them; 0: none.

    Attributes:
        updates: the files of its update log.
    """

    def __init__(self, every: int) -> None:
        self.updates = SimUpdateStore()
        self._every = every
        self.saving = Saving(every=every)
        self._saved: dict[int, MemoryCheckpoint] = {}

    def save(
        self, replica: Replica, state: MethodState, generation: int, left_out: list[int]
    ) -> None:
        """Save the boundary before round `state.rounds_completed`, where a checkpoint is due."""
        completed = state.rounds_completed
        if not self._every or not completed or completed % self._every:
            return
        self._saved[completed] = replace(
            MemoryCheckpoint.of(replica, state, generation), left_out=left_out
        )
        for old in sorted(self._saved)[:-CHECKPOINTS_KEPT]:
            del self._saved[old]

    def save_merge(self, replica: Replica, state: MethodState, completed: int) -> None:
        """Save a syncer's state if one is due, as its first learner has completed these rounds."""
        if self._every > 1 and state.recovers_merges:
            due = completed - completed % self._every
            if due not in self._saved:
                self._saved = {due: MemoryCheckpoint.of(replica, state, 0)}

    def load_merge(self, replica: Replica, last: MethodState) -> MethodState:
        """Return a syncer's state after a crash; `last`, of its last merge, if it saves each."""
        if not self._saved:
            return last
        return copy.deepcopy(self._saved[max(self._saved)]).restore(replica, type(last))

    def content(self) -> tuple[dict[str, Any], dict[str, Tensor]]:
        """Return the checkpoints as JSON by round, and their tensors by round and name."""
        plain = {
            str(completed): {name: value for name, value in vars(own).items() if name != "tensors"}
            for completed, own in self._saved.items()
        }
        tensors = {
            f"{completed}.{name}": tensor
            for completed, own in self._saved.items()
            for name, tensor in own.tensors.items()
        }
        if self.updates.contents or self.updates.memory != LogMemory():
            memory, unwritten = self.updates.memory.saved()
            plain[_LOG] = {"busy_until_s": self.updates.busy_until_s, "memory": memory}
            tensors |= {f"{_UNWRITTEN}.{name}": raw for name, raw in unwritten.items()}
            tensors |= {f"{_LOG}.{name}": raw for name, raw in self.updates.contents.items()}
        return plain, tensors

    def refill(self, plain: dict[str, Any], tensors: dict[str, Tensor]) -> None:
        """Restore the checkpoints that `content` returned."""
        self._saved = {
            int(completed): MemoryCheckpoint(tensors=below(f"{completed}.", tensors), **own)
            for completed, own in plain.items()
            if completed != _LOG
        }
        if _LOG in plain:
            self.updates.busy_until_s = plain[_LOG]["busy_until_s"]
            self.updates.contents = below(f"{_LOG}.", tensors)
            if memory := plain[_LOG].get("memory"):
                self.updates.memory = LogMemory.from_saved(memory, below(f"{_UNWRITTEN}.", tensors))

    def erase(self) -> None:
        """Lose all files."""
        self._saved = {}
        self.updates.contents = {}

    def load_anchor(self, replica: Replica) -> Tensor | None:
        """See `SyncerLink.load_anchor`."""
        if not self._saved:
            return None
        tensors = self._saved[max(self._saved)].tensors
        replica.parameters.copy_(tensors["state.anchor"])
        return tensors["state.versions"].clone()

    def offer(self, run_id: str) -> Offer:
        """Return the checkpoints that the worker can resume from."""
        return Offer.of({r: {"run_id": run_id, **vars(own)} for r, own in self._saved.items()})

    def kept(self) -> tuple[Series, ...]:
        """Return the checkpoints of all generations."""
        return series_of({completed: vars(own) for completed, own in self._saved.items()})

    def load(self, round_index: int, replica: Replica, kind: type[MethodState]) -> MethodState:
        """Restore the replica, drop later checkpoints, and return the method's state."""
        self.drop_after(round_index)
        return self._saved[round_index].restore(replica, kind)

    def drop_after(self, round_index: int) -> None:
        """Drop the checkpoints of later rounds: the run continues from this one."""
        self._saved = {r: s for r, s in self._saved.items() if r <= round_index}

    def load_moments(self, replica: Replica) -> None:
        """Load only the optimizer state of the newest checkpoint; zero where there is none yet."""
        if self._every and replica.optimizer is not None:
            newest = self._saved[max(self._saved)].tensors if self._saved else {}
            replica.optimizer.load_state_tensors(below("moments.", newest))
