"""Ends workers in order before the run's last round: by a drain, or by an early end for all.

A *drained* worker does the rounds that are planned with it, saves, and leaves. The later rounds are
planned without it in time, as with any change of members. So no worker waits for it, and no average
is repeated.

That takes up to two rounds, and more for a straggler that is behind. So if a run with long rounds
is stopped, gossip workers, which need no common round, end after their present one.

An *early end* is for all workers, when one of them asks for it. It takes two steps, so that all end
after the same round however late they hear of it:

1. The view names the request. A worker that sees it begins no further round, and reports the
   boundary at which it holds.
2. When all have reported, the latest of these boundaries becomes the run's number of rounds.

Learners of a run with syncers count their own rounds, and each then ends at its next boundary.
"""

from typing import Any

from gossamer.runtime.membership.absence import is_away
from gossamer.runtime.membership.protocol import EarlyEnd, Report, View
from gossamer.runtime.membership.records import workers_of
from gossamer.runtime.membership.spec import EventRefused
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.views import note_of

LONG_ROUND_S = 5.0
DRAINED_AWAY = "it is away, and the run was told to go on without it"


def drain(membership: Membership, worker: int | None, now_s: float = 0.0) -> int:
    """Plan the orderly end of a worker, or of all processes if `worker` is None.

    Returns the first round without any of them; a repeated call returns the same. With syncers or
    long rounds some may end before an earlier round. A worker that is away is retired at once.

    Raises `EventRefused` if there is no such worker in the run, or, for the moment, if the
    coordinator has restarted and does not know yet how far the run is.
    """
    if any(record.settling for record in membership.seats):
        raise EventRefused("settling", note_of(membership), permanent=False)
    for record in workers_of(membership.seats):
        if record.worker == worker and is_away(record, membership.plan):
            if not record.retired:
                membership.retire(record, DRAINED_AWAY, is_drained=True)
            return max(0, membership.log.newest_started)
    workers = [record for record in workers_of(membership.seats) if record.alive or worker is None]
    if worker is not None:
        workers = [record for record in workers if record.worker == worker]
        if not workers:
            raise EventRefused(
                "identity", f"no worker {worker} takes part in the run", permanent=True
            )
    log = membership.log
    # A run that is in its last rounds ends by itself.
    first = min(log.next_change + membership.unheard_rounds, membership.plan.num_rounds)
    for record in workers:
        if record.worker not in membership.leaving:
            # With syncers each worker counts its own rounds.
            own = record.round_started + 1 if membership.plan.num_syncers else first
            if own < membership.plan.num_rounds:  # or it would miss the final average
                log.drain(record.worker, own)
    if worker is None and not membership.is_stopping and first < membership.plan.num_rounds:
        lengths_s = [max(r.round_s, now_s - r.round_began_s) for r in workers if r.alive]
        membership.has_long_rounds = max(lengths_s, default=0.0) >= LONG_ROUND_S
    everybody = range(len(membership.seats))
    membership.leaving |= set(everybody) if worker is None else {worker}
    membership.revision += 1
    planned = [log.first_without(record.worker) for record in workers if record.phase == "running"]
    return min(max(planned, default=first), membership.plan.num_rounds)


def is_drained(view: View, worker: int, round_index: int) -> bool:
    """Return whether a drained worker ends at the boundary before this round."""
    planned = view.log.member_log.of_round(round_index).workers
    return worker in view.leaving and worker not in planned


def note_end_report(membership: Membership, report: Report) -> dict[str, Any] | None:
    """Take the next step, if a report allows it; return the fields of "ended_early" at the last."""
    if membership.phase != "running":
        return None
    if membership.early_end is None and report.asks_to_end is not None:
        membership.set_early_end(EarlyEnd(worker=report.worker, reason=report.asks_to_end))
    end = membership.early_end
    if end is None or end.round is not None or report.holds_at is None:
        return None
    membership.holds[report.worker, report.incarnation] = report.holds_at
    last = 1
    for record in workers_of(membership.seats):
        last = max(last, record.rounds_completed, record.round_started + 1)
        if record.phase in ("running", "joining"):
            holds_at = membership.holds.get((record.worker, record.incarnation))
            if holds_at is None:
                return None
            last = max(last, holds_at)
        if record.phase == "joining" and record.entry is not None:  # it gets the model too
            last = max(last, record.entry.round + 1)
    end = end.model_copy(update={"round": min(last, membership.plan.num_rounds)})
    membership.set_early_end(end)
    return end.model_dump()
