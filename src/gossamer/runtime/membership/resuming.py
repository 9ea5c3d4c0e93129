"""The state from which a run begins again, and the limit on how far it goes back by itself.

The workers that are here resume from their own checkpoints, unless a *lender* has a newer state: an
absent worker's folder in the bucket, or the syncers.

The limit is one checkpoint interval, or two rounds, before the newest checkpoint that a worker has
reported. Otherwise the run waits for that checkpoint, or for `gossamer rollback`. Syncers' do not
count: one with old merges takes the values that the learners have.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from gossamer.errors import OutOfSync
from gossamer.runtime.membership.lineage import Labels, last_generation, restrict, series_of
from gossamer.runtime.membership.ownership import newest_holders
from gossamer.runtime.membership.protocol import LeaveCause, Rollback
from gossamer.runtime.membership.records import (
    MemberRecord,
    Offer,
    rounds_to_resume_from,
    workers_of,
)
from gossamer.runtime.membership.spec import RunSpec

ROUNDS_BACK_MAX = 2  # workers save a round or two apart
LISTING_FRESH_S = 5.0
LOANS_MAX = 3  # of one checkpoint, which may be damaged
REOPENS = "the model lacks some examples, so the run resumes to train them"
"""The reason with which a worker leaves a run's end, to join its last round again."""


@dataclass
class BucketListing:
    """The workers' checkpoints in the run's bucket, which the coordinator lists on request."""

    labels: Mapping[int, Labels] = field(default_factory=dict)  # by worker
    is_wanted: bool = False
    fresh_until_s: float = -math.inf
    loans: Counter[tuple[int, int, int]] = field(default_factory=Counter)  # see `note_start`

    def take(self, labels: Mapping[int, Labels], now_s: float) -> None:
        """Take the listing that was wanted."""
        self.labels, self.is_wanted, self.fresh_until_s = labels, False, now_s + LISTING_FRESH_S

    def is_pending(self, now_s: float) -> bool:
        """Return whether a decision has to wait for a new listing, and ask for one if so."""
        self.is_wanted = now_s > self.fresh_until_s
        return self.is_wanted

    def note_start(self, source: ResumePoint) -> None:
        """Note that the run has begun, and count the checkpoint that was lent for that."""
        self.fresh_until_s = -math.inf
        for worker, lender in source.lenders.items():
            number = source.rounds[worker]
            if label := self.labels.get(lender, {}).get(number):
                self.loans[lender, label["generation"], number] += 1

    def records(self, rollbacks: Sequence[Rollback] = ()) -> list[MemberRecord]:
        """Return each worker's record as if it had joined with its checkpoints in the bucket."""
        records = []
        for worker, labels in sorted(self.labels.items()):
            usable = {
                number: label
                for number, label in labels.items()
                if self.loans[worker, label["generation"], number] < LOANS_MAX
            }
            record = MemberRecord(worker, "worker", kept=series_of(usable))
            _, record.generation, record.checkpoint_rounds, record.left_out = Offer.of(usable)
            restrict(record, rollbacks)
            records.append(record)
        return records

    def with_absent(self, seats: Sequence[MemberRecord]) -> list[MemberRecord]:
        """Return the run's records, in which absent workers have what the bucket has of them."""
        alive = {record.worker for record in seats if record.alive}
        listed = [record for record in self.records() if record.worker not in alive]
        return list({record.worker: record for record in (*seats, *listed)}.values())


class ResumePoint(NamedTuple):
    """The founders' first rounds and their lenders, by worker; the newest generation in them."""

    rounds: dict[int, int]
    lenders: dict[int, int]
    generation: int


class Reopening(OutOfSync):
    """Raised to join again, so that the last round is reopened for a lost site's examples."""


def cause_of_rejoining(error: OutOfSync) -> LeaveCause:
    """Return the cause with which a process leaves before it joins again."""
    return "reopening" if isinstance(error, Reopening) else "out_of_sync"


def lost_before_reopening(workers: Sequence[MemberRecord]) -> set[int]:
    """Return the workers whose examples the others have gone back for, and need not await."""
    reopening = {record.worker for record in workers if record.cause == "reopening"}
    if not reopening:
        return set()
    return {record.worker for record in workers if not record.alive} - reopening


def _with_whole_model(syncers: Sequence[MemberRecord]) -> list[MemberRecord]:
    """Return the syncers that together have all fragments; none if one is missing."""
    holders = newest_holders(syncers)
    return list(filter(None, holders)) if all(holders) else []


def newest_state(
    here: Sequence[MemberRecord],
    listing: BucketListing,
    rollbacks: Sequence[Rollback],
    plan: RunSpec,
) -> ResumePoint:
    """Return the state that these workers and syncers resume from; without rounds if none."""
    workers, syncers = workers_of(here), [record for record in here if record.role == "syncer"]
    readers = [record.worker for record in workers if record.saving.has_url]
    # A learner that the run has once resumed without joins the others, at their round and step.
    latest = max((r.generation for r in workers if r.checkpoint_rounds), default=0)
    current = [r for r in workers if r.generation == latest or not r.saving.borrows]
    holders = {record.worker for record in current if record.checkpoint_rounds}
    listed = [r for r in listing.records(rollbacks) if readers and r.worker not in holders]
    known = [*current, *listed]
    best = rounds_to_resume_from(known, num_rounds=plan.num_rounds, in_step=not syncers) or {}
    newest = max(best.values(), default=0)
    generation = max(record.generation for record in (*workers, *listed))
    undone = last_generation(rollbacks)
    lenders = _with_whole_model(syncers) if plan.moves_fragments else syncers
    if lenders and all(s.phase == "running" or s.generation >= undone for s in lenders):
        last = min(lenders, key=lambda record: record.saving.learner_round)
        # Recent checkpoints have the inner optimizers too, and the syncers update their weights.
        limit = newest + max(ROUNDS_BACK_MAX, *(r.saving.every for r in workers)) if best else 0
        if limit < last.saving.learner_round <= plan.num_rounds:
            rounds = {record.worker: last.saving.learner_round for record in workers}
            generation = max(generation, last.generation)
            return ResumePoint(rounds, dict.fromkeys(rounds, last.worker), generation)
    rounds = {worker: number for worker, number in best.items() if worker in holders}
    # A learner's last round trains what is missing, whereas a lent end would leave it out.
    has_last_round_left = bool(syncers) and plan.num_rounds - 1 in rounds.values()
    if not best or newest in rounds.values() or has_last_round_left:
        return ResumePoint(rounds, {}, generation)
    lender = max(best, key=best.__getitem__)
    borrower = lender if lender in readers else readers[0]  # the others join it
    return ResumePoint({borrower: newest}, {borrower: lender}, generation)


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
    of_retired: dict[int, int] = field(default_factory=dict)  # not awaited, and not stored

    def retire(self, worker: int) -> int:
        """Stop waiting for a worker's newest saved round, and return that round, or 0."""
        if worker in self.by_worker:
            self.of_retired[worker] = self.by_worker.pop(worker)
        return self.of_retired.get(worker, 0)

    def given_up(self, to_round: int) -> str | None:
        """Return a warning if a resume from this round loses rounds that a retired worker saved."""
        saved, worker = max(((n, worker) for worker, n in self.of_retired.items()), default=(0, 0))
        if saved <= max([to_round, *self.by_worker.values()]):
            return None
        return (
            f"the run resumes from round {to_round}, and gives up the rounds up to {saved}, which "
            f"only the retired worker {worker} has saved; a bucket keeps such rounds, and a longer "
            f"cluster.retire_after waits for them"
        )

    def note(self, record: MemberRecord, generation: int) -> None:
        """Take the checkpoints that a process has reported, if they are of the run's generation."""
        rounds = [series.rounds[-1] for series in record.kept if series.generation == generation]
        if rounds and record.role == "worker" and record.phase != "waiting":
            self.by_worker[record.worker] = max(rounds)

    def note_failed_start(self, record: MemberRecord) -> None:
        """Stop counting on the checkpoint that a worker was to load, if it no longer has it."""
        entry = record.entry
        if entry is None or entry.start != "checkpoint" or entry.donor is not None:
            return
        if all(series.rounds[-1] < entry.round for series in record.kept):
            self.by_worker.pop(record.worker, None)

    def setback(
        self,
        workers: Sequence[MemberRecord],
        rounds: Mapping[int, int],
        every: int,
        listing: BucketListing,
    ) -> Setback | None:
        """Return what is lost if these workers begin with these rounds; None within the limit."""
        # Uploads lag, so a worker that is back from its URL has all that is left of its rounds.
        newest = self.by_worker | {
            record.worker: min(max(record.checkpoint_rounds), self.by_worker.get(record.worker, 0))
            for record in workers
            if record.saving.has_url and record.checkpoint_rounds
        }
        if any(record.saving.has_url for record in workers) and listing.labels:
            return None  # likewise for absent workers, whose uploads were considered
        to_round = max(rounds.values())
        limit = to_round + max(ROUNDS_BACK_MAX, every, *(record.saving.every for record in workers))
        if max(newest.values(), default=0) <= limit:
            return None
        here = {record.worker for record in workers}
        ahead = sorted(worker for worker in newest if newest[worker] > limit)
        holder = max(ahead, key=lambda worker: (worker not in here, newest[worker]))
        return Setback(newest[holder], to_round, holder)
