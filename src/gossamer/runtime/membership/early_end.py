"""Ends a run before its last round, for all workers, when one of them asks for it.

It takes two steps, so that all end after the same round however late they hear of it:

1. The view names the request. A worker that sees it begins no further round, and reports the
   boundary at which it holds.
2. When all have reported, the latest of these boundaries becomes the run's number of rounds.

Learners of a run with syncers count their own rounds, and each then ends at its next boundary.
"""

from typing import Any

from gossamer.runtime.membership.protocol import EarlyEnd, Report
from gossamer.runtime.membership.records import workers_of
from gossamer.runtime.membership.state_machine import Membership


def note_report(membership: Membership, report: Report) -> dict[str, Any] | None:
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
