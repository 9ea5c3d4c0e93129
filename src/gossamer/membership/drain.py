"""Ends workers in order: each does the rounds that are planned with it, saves, and leaves.

The later rounds are planned without it in time, as with any change of members. So no worker waits
for it, and no average is repeated.
"""

from __future__ import annotations

from gossamer.membership.protocol import View
from gossamer.membership.records import workers_of
from gossamer.membership.spec import EventRefused
from gossamer.membership.state_machine import Membership
from gossamer.membership.views import note_of


def drain(membership: Membership, worker: int | None) -> int:
    """Plan the end of a worker, or of all processes where it is None.

    Returns the first round without any of them, the same when it is asked again. With syncers
    some may end before an earlier one.

    Raises `EventRefused` if there is no such worker in the run, or, for the moment, if the
    coordinator has restarted and does not know yet how far the run is.
    """
    if any(seat.settling for seat in membership.seats):
        raise EventRefused("settling", note_of(membership), permanent=False)
    workers = [seat for seat in workers_of(membership.seats) if seat.alive or worker is None]
    if worker is not None:
        workers = [seat for seat in workers if seat.worker == worker]
        if not workers:
            raise EventRefused(
                "identity", f"no worker {worker} takes part in the run", permanent=True
            )
    log = membership.log
    # A run that is in its last rounds ends by itself.
    first = min(log.next_change + membership.unheard_rounds, membership.plan.num_rounds)
    for seat in workers:
        if seat.worker not in membership.leaving:
            # Beside syncers rounds are each worker's own.
            own = seat.round_started + 1 if membership.plan.num_syncers else first
            if own < membership.plan.num_rounds:  # or it would miss the final average
                log.drain(seat.worker, own)
    everybody = range(len(membership.seats))
    membership.leaving |= set(everybody) if worker is None else {worker}
    membership.revision += 1
    planned = [log.first_without(seat.worker) for seat in workers if seat.phase == "running"]
    return min(max(planned, default=first), membership.plan.num_rounds)


def is_drained(view: View, worker: int, round_index: int) -> bool:
    """Return whether a dismissed worker ends at the boundary before this round."""
    planned = view.log.member_log.of_round(round_index).workers
    return worker in view.leaving and worker not in planned
