"""Workers that stay away: their places are retired, and a result without their data is spoilt.

A worker is retired when it was drained, or has been away for `cluster.retire_after`. That time
passes only in a run that has begun, and while another worker is there: after a long stop, the first
worker to return still waits for the others. A syncer that holds a copy is retired with its workers.

A retired place is awaited by nothing, and does not count in goodput. Any process may take it again.

A model forgets data that it is no longer trained on. So a result is spoilt if a site with a data
weight above 0 has missed the run's last rounds: more than a tenth of all rounds, or more than ten.
One round may always be missed. The cause does not matter, and neither does an earlier absence.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from gossamer.runtime.measure.pooled import workers_named
from gossamer.runtime.membership.records import MemberRecord, workers_of
from gossamer.runtime.membership.spec import RunSpec

MISSED_SHARE = 0.1
MISSED_MAX = 10


def is_away(record: MemberRecord, plan: RunSpec) -> bool:
    """Return whether a place has no process, although it was planned or has had one."""
    is_known = record.incarnation or record.cause or record.worker < plan.num_workers
    return record.phase == "lost" and bool(is_known)


def overstayed(
    records: Sequence[MemberRecord], plan: RunSpec, now_s: float, declaring: Collection[int]
) -> list[MemberRecord]:
    """Time the workers' absences, and return those that are to be retired now.

    Args:
        declaring: workers that are here, and have yet to join.
    """
    workers = workers_of(records)
    is_missed = declaring or any(record.alive for record in workers)
    for record in workers:
        if (
            record.retired
            or record.worker in declaring
            or not (is_missed and is_away(record, plan))
        ):
            record.retires_at_s = None
        elif record.retires_at_s is None:
            record.retires_at_s = now_s + plan.founding.retire_after
    return [r for r in workers if r.retires_at_s is not None and r.retires_at_s <= now_s]


def retire_syncers(records: Sequence[MemberRecord], plan: RunSpec) -> None:
    """Retire the absent syncers whose sites are retired, and await the others."""
    needed = {syncer for worker, syncer in plan.beside if not records[worker].retired}
    for _, syncer in plan.beside:
        records[syncer].retired = records[syncer].phase == "lost" and syncer not in needed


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
