"""The coordinator's choice of the process from which a joiner gets its state."""

from collections import Counter
from collections.abc import Container, Iterable, Sequence

from gossamer.runtime.membership.protocol import LEAD_ROUNDS
from gossamer.runtime.membership.records import MemberRecord, workers_of
from gossamer.runtime.membership.spec import RunSpec


def _is_at_hand(record: MemberRecord) -> bool:
    return record.phase == "running" and record.attached and record.suspicion is None


def _merging(
    records: Sequence[MemberRecord], plan: RunSpec, owners: Sequence[int]
) -> list[MemberRecord]:
    """Return the syncers that have fragments."""
    syncers = records[plan.num_workers : plan.num_planned]
    return [syncer for syncer in syncers if syncer.worker in owners or not owners]


def awaits_syncer(
    records: Sequence[MemberRecord], joiner: MemberRecord, plan: RunSpec, owners: Sequence[int] = ()
) -> bool:
    """Return whether a joiner waits for a syncer's return, rather than copy a donor's state."""
    borrows = joiner.saving.borrows and not plan.settings.needs_donor
    syncers = _merging(records, plan, owners)
    return borrows and not plan.beside and not all(map(_is_at_hand, syncers))


def has_nothing_to_add(
    records: Sequence[MemberRecord], joiner: MemberRecord, plan: RunSpec
) -> bool:
    """Return whether all others have done their rounds while a borrower fetches its state."""
    if joiner.donor is None or not joiner.saving.borrows:
        return False
    running = [record for record in workers_of(records) if record.phase == "running"]
    return all(record.rounds_completed >= plan.num_rounds for record in running)


def blame_donor(
    records: Sequence[MemberRecord], joiner: MemberRecord, now_s: float, plan: RunSpec
) -> None:
    """Note whose fault it is that a joiner's lease has run out.

    A joiner that refuses the syncers copies a donor's whole state. So they are blamed only for its
    second stall, and for none during which the joiner or a syncer was silent.
    """
    if joiner.donor is None:
        return
    if records[joiner.donor].role != "syncer":
        joiner.refused_donor = joiner.donor
        return
    syncers = [record for record in records if record.role == "syncer" and record.alive]
    lately_s = now_s - plan.deadline_s / 2
    if joiner.last_report_s < lately_s or not all(map(_is_at_hand, syncers)):
        return
    if joiner.has_stalled:
        joiner.refused_donor = joiner.donor
    joiner.has_stalled = True


def choose_lender(
    records: Sequence[MemberRecord], joiner: MemberRecord, plan: RunSpec, owners: Sequence[int] = ()
) -> tuple[int, int] | None:
    """Return the syncer from which a joiner starts at once, and the furthest learner's round.

    None if it needs a donor: a syncer is away or has failed it, or a learner has done all rounds.
    """
    beside = [records[syncer] for worker, syncer in plan.beside if worker == joiner.worker]
    syncers = beside or _merging(records, plan, owners)
    borrows = joiner.saving.borrows and not plan.settings.needs_donor
    has_failed = any(syncer.worker == joiner.refused_donor for syncer in syncers)
    if not (borrows and syncers) or has_failed:
        return None
    if not all(map(_is_at_hand, syncers)):
        return None

    def next_round(worker: MemberRecord) -> int:
        if worker.phase == "finished":
            return plan.num_rounds
        if worker.phase != "running":
            return 0
        entered = worker.entry.round if worker.entry else 0
        return max(worker.round_started, worker.rounds_completed, entered)

    first = max(map(next_round, workers_of(records)))
    if first >= plan.num_rounds:
        return None
    # A syncer without a checkpoint, as after a move of the first host, is late to get a remainder.
    with_remainder = [syncer for syncer in syncers if syncer.saving.learner_round]
    lender = with_remainder[0] if owners and with_remainder else syncers[0]
    return lender.worker, first


def choose_donor(
    records: Iterable[MemberRecord],
    joiner: MemberRecord,
    plan: RunSpec,
    newest_started: int,
    *,
    lead: int = LEAD_ROUNDS,
    leaving: Container[int] = (),
) -> tuple[int, int] | None:
    """Return a joiner's donor and first round; None if no worker can give it a state in time.

    A donor runs, is connected, and is in the newest round or the one before. It sends its state at
    the boundary where the joiner begins. The donor with the fewest joiners is preferred, then the
    one furthest on, then the lowest index; a busy one is chosen only if no other is free, and one
    that is about to end only if no other stays.

    With syncers each worker counts rounds of its own, and a joiner continues the donor's: with the
    next one, or a later one if an earlier donor was notified too late.

    Args:
        lead: rounds from the newest one that has started to the joiner's first.
        leaving: workers that are being drained; they may not reach that round.
    """
    records = list(records)
    load = Counter(record.donor for record in records)

    def first_round(donor: MemberRecord) -> int:
        if plan.num_syncers:
            rounds_ahead = lead if joiner.attempts else 1
            return donor.round_started + rounds_ahead
        return newest_started + lead

    def can_give(donor: MemberRecord) -> bool:
        if not _is_at_hand(donor) or donor.role != joiner.role:
            return False
        is_current = bool(plan.num_syncers) or donor.round_started >= newest_started - 1
        is_in_time = first_round(donor) < plan.num_rounds
        has_room = load[donor.worker] < plan.founding.joiners_per_donor
        return is_current and is_in_time and has_room

    def drawbacks(donor: MemberRecord) -> tuple[int, ...]:
        has_failed = donor.worker == joiner.refused_donor or joiner.worker in donor.unreached
        return (
            donor.worker in leaving,
            has_failed,
            donor.busy is not None,
            load[donor.worker],
            -donor.round_started,
            donor.worker,
        )

    best = min(filter(can_give, records), key=drawbacks, default=None)
    return None if best is None else (best.worker, first_round(best))
