"""A resume must not wait for ever for a checkpoint that no machine has.

The wait is *futile* if every awaited worker is here without that checkpoint. It lasts a little, so
that a person can start a site again with the right folder. Then the run goes on from the newest
round that is left, or fails if there is none. Nothing is removed, so a later resume can succeed.
"""

from gossamer.runtime.membership.records import workers_of
from gossamer.runtime.membership.spec import RunSpec
from gossamer.runtime.membership.state_machine import Membership

PATIENCE_S = 60.0


def is_futile(membership: Membership) -> bool:
    """Return whether a run waits for a checkpoint that none of its workers can bring."""
    here = {s.worker for s in membership.seats if s.phase == "waiting" and s.attached}
    has_all = here.issuperset(record.worker for record in workers_of(membership.awaited))
    if membership.phase != "gathering" or membership.is_stopping or not has_all:
        return False
    if membership.setback is not None:
        return membership.setback.holder in here
    return membership.lacks_state


def patience_s(plan: RunSpec) -> float:
    """Return the length of a futile wait."""
    founding = plan.founding
    if founding.max_workers:  # places change hands, so the checkpoint's machine may be away
        return founding.retire_after
    return min(founding.retire_after, PATIENCE_S)


class FutileWait:
    """Times a run's futile waits."""

    _since_s: float | None = None

    def is_over(self, membership: Membership, now_s: float) -> bool:
        """Return whether the run has waited long enough; to be called regularly."""
        if not is_futile(membership):
            self._since_s = None
            return False
        if self._since_s is None:
            self._since_s = now_s
        return now_s >= self._since_s + patience_s(membership.plan)
