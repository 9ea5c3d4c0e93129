"""Retires the places of workers that stay away, so that the run no longer counts on them.

A worker is retired when it was drained, or has been away for `cluster.retire_after`. That time
passes only in a run that has begun, and while another worker is there: after a long stop, the first
worker to return still waits for the others. A syncer that holds a copy is retired with its workers.

A retired place is awaited by nothing, and does not count in goodput. Any process may take it again.
"""

from collections.abc import Collection, Sequence

from gossamer.runtime.membership.records import MemberRecord, workers_of
from gossamer.runtime.membership.spec import RunSpec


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
