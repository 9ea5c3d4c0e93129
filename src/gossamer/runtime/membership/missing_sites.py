"""The verdict on a run that lacks a site with its own data.

A model forgets data that it is no longer trained on. So a result is spoilt if a site with a data
weight above 0 has missed the run's last rounds: more than a tenth of all rounds, or more than ten.
One round may always be missed. The cause does not matter, and neither does an earlier absence.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from gossamer.runtime.measure.pooled import workers_named
from gossamer.runtime.membership.records import MemberRecord

MISSED_SHARE = 0.1
MISSED_MAX = 10


@dataclass
class Attendance:
    """The last round that each site has trained; empty in a run without data weights."""

    data_weights: tuple[float, ...] | None = None  # set by the membership's host
    trained: dict[int, int] = field(default_factory=dict)

    def note(self, worker: int, rounds: int) -> None:
        """Note that a worker has trained this round, counted from 1."""
        if worker < len(self.data_weights or ()):
            self.trained[worker] = max(rounds, self.trained.get(worker, 0))

    def go_back(self, rounds: int) -> None:
        """Forget the rounds after this one, as the run does them again."""
        self.trained = {worker: min(last, rounds) for worker, last in self.trained.items()}

    def away(self, seats: Sequence[MemberRecord]) -> dict[int, int]:
        """Return the last round of each site that has a weight and does not take part."""
        return {
            record.worker: self.trained.get(record.worker, 0)
            for record, share in zip(seats, self.data_weights or (), strict=False)
            if share and not _takes_part(record)
        }

    def failure(self, seats: Sequence[MemberRecord], num_rounds: int) -> str:
        """Return why the result is spoilt unless a site returns; empty if it is not."""
        allowed = min(max(1, MISSED_SHARE * num_rounds), MISSED_MAX)
        away = self.away(seats)
        lost = [worker for worker, last in away.items() if not last or num_rounds - last > allowed]
        if not lost:
            return ""
        saved = max((s.saving.whole_round for s in seats if _takes_part(s)), default=0)
        when = "no round is known to have had all sites"
        if last := max(saved, min(away.values())):  # a lost site's reports may lag
            when = f"round {last} of {num_rounds} was the last that had all sites"
        remedy = "No such round is saved; start all sites again with more rounds, or a new run"
        if saved:
            remedy = (
                f"`gossamer export RUN --round {saved}` writes the newest saved model of all; to "
                f"continue from it, run `gossamer rollback RUN --to {saved}` and start all sites"
            )
        return f"the model lacks the data of {workers_named(lost)}: {when}. {remedy}"


def _takes_part(record: MemberRecord) -> bool:
    return record.phase in ("running", "finished") and not record.came_late
