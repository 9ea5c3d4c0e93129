"""The folder of a worker or syncer: its checkpoints, journal, tape, update log and uploads."""

from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import (
    suppress,
)
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.checkpoints.checkpoint import (
    Checkpoints,
)
from gossamer.cluster.checkpoints.disk_keeper import DiskKeeper
from gossamer.cluster.checkpoints.disk_room import DiskRoom
from gossamer.cluster.checkpoints.update_files import UpdateFiles
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.process.saving.retention import Keeper
from gossamer.cluster.process.trainer import InThread
from gossamer.cluster.record.journal import Journal
from gossamer.cluster.record.tape import TAPE, Tape
from gossamer.runtime.membership.protocol import (
    Entry,
    View,
)


@dataclass(eq=False)
class ProcessFolder:
    """One process's files in a run. `ProcessFolder()` is that of a process that writes none."""

    home: Home | None = None  # the run's folder as the user gave it, with "{run}" unexpanded
    root: Path | None = None
    copies: UrlCopy | None = None  # uploads `root`, if the folder has a URL
    keeper: Keeper | None = None  # retains the checkpoints that a rollback can go to
    disk: DiskKeeper | None = None  # keeps them within the host's budget
    journal: Journal | None = None
    checkpoints: Checkpoints | None = None
    updates: UpdateFiles | None = None
    stays_locked: bool = False  # after `leave`, for the last checkpoint
    _tape: Tape | None = None

    def retain(
        self, rounds: Checkpoints, client: Client, emit: Callable[[str, dict[str, Any]], None]
    ) -> None:
        """Apply the run's retention policy to `rounds`, and list them to the coordinator."""
        assert self.root is not None and self.checkpoints is not None and rounds.run_id is not None
        self.keeper = Keeper(rounds, self.copies)
        self.disk = DiskKeeper(DiskRoom(self.root, rounds.run_id), rounds, self.updates, emit)
        self.checkpoints.admit = self.disk.admit
        self.checkpoints.finds_quota = self.disk.room.finds_quota
        client.kept = self.keeper.kept
        client.on_verdict = self.keeper.take_verdict

    def follow(self, view: View) -> None:
        """Retain the checkpoints that a new view asks for."""
        if self.keeper is not None:
            self.keeper.follow(view)
            with suppress(OSError):  # it is tried again before anything depends on it
                self.keeper.record(view)

    async def take_over(self, entry: Entry, view: Callable[[], View], in_thread: InThread) -> None:
        """Become the folder's only writer, once the coordinator has admitted the process."""
        if self.journal is not None:
            self.journal.generation = entry.generation
        if self.checkpoints is None or entry.start == "over":
            return
        await in_thread("taking its folder over", self.checkpoints.take_over)
        self.checkpoints.generation = entry.generation
        self.checkpoints.data_weights = view().data_weights
        if self.keeper is not None:
            await in_thread("sorting its checkpoints", self.keeper.enter, view(), entry.generation)
            self.keeper.follow(view())

    def tape(self, process: dict[str, Any], *, is_replayable: bool) -> Tape:
        """Return the tape, which the first call begins with this description of the process."""
        assert self.root is not None
        if self._tape is None:
            self._tape = Tape(self.root / TAPE, process, is_replayable=is_replayable)
        return self._tape

    def record(self, kind: str, fields: dict[str, Any]) -> None:
        """Write an event to the journal, unless that has ended; for any thread."""
        journal = self.journal
        if journal is not None:
            journal.on_event(kind, fields)

    def end_journal(self, kind: str, fields: dict[str, Any]) -> None:
        """Write the journal's last event, and start its upload."""
        journal = self.journal
        self.journal = None
        if journal is not None:
            journal.on_event(kind, fields)
            if self.copies is not None and journal.path.is_file():
                self.copies.push()

    async def leave(self, writer: Executor, *, has_finished: bool) -> None:
        """Wait for pending uploads, and release the folder after the writes of this thread."""
        if self.updates is not None:
            await self.updates.close(keep=not has_finished)
        if self.copies is not None:
            await self.copies.settle()
        if self.disk is not None:
            self.disk.room.close()
        if self.checkpoints is not None and not self.stays_locked:
            writer.submit(self.checkpoints.release)
