"""The limit on how far a run goes back by itself when it begins again from checkpoints.

That is one checkpoint interval, or two rounds, before the newest checkpoint that a worker has
reported. Otherwise the run waits for that checkpoint, or for `gossamer rollback`. Syncers do not
count: one with old merges takes the values that the learners have.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from gossamer.membership.records import MemberRecord

ROUNDS_BACK_MAX = 2  # workers save a round or two apart


class Setback(NamedTuple):
    """The loss of rounds that a run would begin with; `holder` has saved `from_round`."""

    from_round: int
    to_round: int
    holder: int

    def note(self) -> str:
        """Return why the run waits, and the two ways to end that."""
        return (
            f"worker {self.holder} has saved round {self.from_round}, and the workers that are "
            f"here would go back to round {self.to_round}: start worker {self.holder} with that "
            f"checkpoint, or give those rounds up with `gossamer rollback coordinator.json --to "
            f"{self.to_round}` (without site files, name the coordinator's store)"
        )


@dataclass
class SavedRounds:
    """Each worker's newest saved round since the run last began; it outlasts a lost disk."""

    by_worker: dict[int, int] = field(default_factory=dict)

    def note(self, record: MemberRecord, generation: int) -> None:
        """Take the checkpoints that a process has reported, if they are of the run's generation."""
        rounds = [series.rounds[-1] for series in record.kept if series.generation == generation]
        if rounds and record.role == "worker" and record.phase != "waiting":
            self.by_worker[record.worker] = max(rounds)

    def setback(
        self, workers: Sequence[MemberRecord], rounds: Mapping[int, int], every: int
    ) -> Setback | None:
        """Return what is lost if these workers begin with these rounds; None within the limit."""
        # Uploads lag, so a worker that is back from its URL has all that is left of its rounds.
        newest = self.by_worker | {
            record.worker: min(max(record.checkpoint_rounds), self.by_worker.get(record.worker, 0))
            for record in workers
            if record.saving.has_url and record.checkpoint_rounds
        }
        to_round = max(rounds.values())
        limit = to_round + max(ROUNDS_BACK_MAX, every, *(record.saving.every for record in workers))
        if max(newest.values(), default=0) <= limit:
            return None
        here = {record.worker for record in workers}
        ahead = sorted(worker for worker in newest if newest[worker] > limit)
        holder = max(ahead, key=lambda worker: (worker not in here, newest[worker]))
        return Setback(newest[holder], to_round, holder)
