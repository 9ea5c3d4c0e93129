"""Copies of a site's small `state=`, for a restart at which its checkpoint is old or lost.

The coordinator keeps them beside its store. A site with its own data keeps them in its folder
instead, as a loader's state may hold examples. Each is a file in the layout of a checkpoint's
`user.safetensors`, which the site seals for the coordinator
(`cluster.process.saving.state_copies`). It stays for as long as the run can go back to its round.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from gossamer.core.files.atomic import write_atomically
from gossamer.notices import notify_once
from gossamer.runtime.membership.lineage import is_abandoned
from gossamer.runtime.membership.protocol import CheckpointPlan, Rollback, View
from gossamer.runtime.membership.state_machine import Membership

_NAME = re.compile(r"(\d+)-(\d+)\.safetensors")  # generation and round
_NEWEST_KEPT = 4  # reports of checkpoints lag
_AT_SITE = ".states"  # hidden folders are not copied to the bucket


class _Copy(NamedTuple):
    """A stored copy; they sort from the oldest to the newest."""

    generation: int
    round: int
    path: Path


def copies_folder(store: Path) -> Path:
    """Return the folder of the copies beside a coordinator's store."""
    return Path(f"{store}.states")


class StateCopies:
    """The copies of one worker, as of the run's present state; usable in another thread.

    Args:
        saved: rounds that have checkpoints, and so keep their copies.
    """

    def __init__(
        self,
        folder: Path,
        *,
        generation: int,
        rollbacks: Sequence[Rollback],
        plan: CheckpointPlan,
        saved: Sequence[range] = (),
    ) -> None:
        self._folder = folder
        self._generation = generation
        self._rollbacks = rollbacks
        self._saved = saved
        self._plan = plan

    @classmethod
    def at_coordinator(cls, store: Path, membership: Membership, worker: int) -> StateCopies:
        """Return the copies that the coordinator keeps for a worker."""
        return cls(
            copies_folder(store) / membership.run_id / str(worker),
            generation=membership.generation,
            rollbacks=membership.rollbacks,
            plan=membership.checkpoints,
            saved=[series.rounds for seat in membership.seats for series in seat.kept],
        )

    @classmethod
    def at_site(cls, worker_folder: Path, view: View, generation: int) -> StateCopies:
        """Return the copies that a worker keeps beside its checkpoints."""
        return cls(
            worker_folder / _AT_SITE / view.run_id,
            generation=generation,
            rollbacks=view.rollbacks,
            plan=view.checkpoints,
        )

    def keep(self, round_index: int, content: bytes) -> None:
        """Store a copy, and remove those that are outdated."""
        own = self._folder / f"{self._generation}-{round_index}.safetensors"
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            write_atomically(own, content)
            copies = self._newest_first()
            # The checkpoint that was due last may not be written yet.
            last_due = next((copy for copy in copies if self._plan.is_due(copy.round)), None)
            for age, copy in enumerate(copies):
                is_saved = copy == last_due or any(copy.round in rounds for rounds in self._saved)
                is_needed = age < _NEWEST_KEPT or is_saved
                is_replaced = copy.round >= round_index
                if copy.path != own and (is_replaced or not is_needed):
                    copy.path.unlink(missing_ok=True)
        except OSError as error:
            text = f"{self._folder} cannot keep a copy of the site's `state=`: {error.strerror}"
            notify_once("state_not_copied", text)

    def find(self, round_index: int | None, after: int = -1) -> bytes:
        """Return the newest copy up to a round, or of any; empty unless it is after `after`."""
        undone = [back for back in self._rollbacks if not back.skip_data]
        for generation, own_round, path in self._newest_first():
            is_skipped = is_abandoned(self._rollbacks, generation, own_round)
            is_in_time = round_index is None or own_round <= round_index or is_skipped
            if is_in_time and not is_abandoned(undone, generation, own_round):
                try:
                    return path.read_bytes() if own_round > after else b""
                except OSError as error:
                    notify_once("state_not_copied", f"{path} cannot be read: {error.strerror}")
        return b""

    def _newest_first(self) -> list[_Copy]:
        copies = []
        for path in self._folder.glob("*"):
            if numbers := _NAME.fullmatch(path.name):
                copies.append(_Copy(int(numbers[1]), int(numbers[2]), path))
        return sorted(copies, reverse=True)
