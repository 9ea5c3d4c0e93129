"""A syncer needs checkpoints that match its workers' rounds, without holding up its merges.

It either saves each merge directly, or writes a copy of its state in the background for each round
that the workers save.
"""

import asyncio
from collections import ChainMap
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.disk_keeper import DiskKeeper
from gossamer.cluster.checkpoints.host_copies import HostCopies
from gossamer.cluster.checkpoints.syncer import SyncerRounds
from gossamer.cluster.process.saving.saver import NOTICEABLE_S
from gossamer.cluster.process.trainer import InThread
from gossamer.comm.context import MethodState
from gossamer.core.units import format_bytes
from gossamer.notices import notify

Rounds = Mapping[int, list[int]]  # see `SyncerRounds.take_due`


@dataclass(eq=False)
class MergeSaver:
    """Writes the checkpoints of one syncer (the server that merges updates), one at a time.

    Args:
        snapshot: returns a state as the checkpoint of the merge with the given number, uncopied.
        on_kept: called when a round's checkpoint is ready to be uploaded.
        disk: keeps the syncer within its host's budget.
    """

    rounds: SyncerRounds
    snapshot: Callable[[MethodState, int], Snapshot]
    write: Callable[[Snapshot], None]
    in_thread: InThread
    on_kept: Callable[[], None]
    disk: DiskKeeper | None = None
    _copies: HostCopies = field(default_factory=HostCopies)
    _writing: asyncio.Task[bool] | None = None

    async def save(self, state: MethodState, number: int) -> bool:
        """Write the syncer's state, uncopied, as the checkpoint of merge `number`, and wait.

        Returns whether the host's budget and its disk have had room for it.
        """
        await self.finish()
        return await self._has_place() and await self.try_to_save(self.snapshot(state, number), {})

    async def _has_place(self) -> bool:
        return self.disk is None or await self.in_thread("measuring its disk", self.disk.has_place)

    async def keep(self, due: Rounds) -> None:
        """Retain the syncer's latest saved merge as its checkpoint for the rounds in `due`."""
        if not due:
            return
        try:
            if await self.in_thread("keeping a merge", self.rounds.keep, due):
                self.on_kept()
        except OSError as error:
            _tell_failure(error)

    async def keep_overtaken(self, due: Rounds) -> dict[int, list[int]]:
        """Retain the last saved merge for the rounds that learners are past; return the others."""
        overtaken = self.rounds.overtaken(due)
        if overtaken and self.rounds.merges.numbers():
            await self.keep(overtaken)
        return {number: learners for number, learners in due.items() if number not in overtaken}

    async def save_if_due(self, state: MethodState, number: int, running: Collection[int]) -> None:
        """Start a background checkpoint if the `running` workers have ended a round to be saved.

        It is skipped if the previous one is still being written, unless the round is a milestone.
        Without memory for a copy, the state is written directly.
        """
        if not (due := self.rounds.take_due(running)):
            return
        if not await self._has_place():
            return
        is_milestone = any(map(self.rounds.retention.is_milestone, due))
        if not await self.finish(None if is_milestone else NOTICEABLE_S):
            notify(
                "slow_disk",
                f"this syncer skips a checkpoint, so no rollback can go to its round: the last one "
                f"is still being written to {self.rounds.root}. Raise `checkpoint_every`",
            )
            return
        due = await self.keep_overtaken(due)
        snapshot = self.snapshot(state, number)
        if self.disk is not None and not self.disk.room.budget.copies_in_memory:
            await self.try_to_save(snapshot, due)
            return
        tensors = dict(ChainMap(snapshot.tensors, *snapshot.parts.values()))
        if shortage := self._copies.shortage(tensors, 1):
            notify(
                "saving_lacks_memory",
                f"merges wait while this syncer writes a checkpoint: a copy of its state would "
                f"take {format_bytes(shortage.needed)}, more than half of the free memory",
            )
            await self.try_to_save(snapshot, due)
            return
        copies = await self.in_thread("copying its state", self._copies.of, tensors)
        parts = {file: {name: copies[name] for name in own} for file, own in snapshot.parts.items()}
        rest = {name: copies[name] for name in snapshot.tensors}
        copy = snapshot._replace(tensors=rest, parts=parts)
        self._writing = asyncio.create_task(self.try_to_save(copy, due), name="saving")

    async def try_to_save(self, snapshot: Snapshot, due: Rounds) -> bool:
        """Write the syncer's state, and retain it as the checkpoint of the rounds in `due`.

        Returns False after a disk error, which is reported to the user.
        """
        try:
            await self.in_thread("saving a merge", self.write, snapshot)
        except OSError as error:
            _tell_failure(error)
            return False
        await self.keep(due)
        return True

    async def finish(self, timeout_s: float | None = None) -> bool:
        """Wait up to `timeout_s` for any background checkpoint; return False if still writing."""
        if self._writing is not None:
            done, _ = await asyncio.wait([self._writing], timeout=timeout_s)
            if done:
                self._writing = None
                done.pop().result()
        return self._writing is None


def _tell_failure(error: OSError) -> None:
    text = f"{error}; after a restart this syncer takes the weights from the workers"
    notify("checkpoint_failed", text, severity="error")
