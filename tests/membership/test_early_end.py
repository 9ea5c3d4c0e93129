"""The decision to end a run early."""

import json
from typing import Any

from gossamer.runtime.membership import persistence
from gossamer.runtime.membership.protocol import Report
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.stops import note_end_report
from gossamer.runtime.membership.views import view_of

PLAN, RUN = RunSpec(3, 100, SharedSettings()), "a" * 32


def report(membership: Membership, worker: int, index: int, **more: Any) -> object:
    message = Report(
        worker=worker, run_id=RUN, incarnation=1, round_started=index, rounds_completed=index,
        progress=index, **more,
    )  # fmt: skip
    membership.report(message, 0.0)
    return note_end_report(membership, message)


def restarted(membership: Membership) -> Membership:
    return persistence.load(PLAN, json.loads(json.dumps(persistence.dump(membership))), now_s=0.0)


def test_the_end_waits_for_a_worker_that_hears_late_and_survives_restarts() -> None:
    membership = persistence.begun(PLAN, RUN, now_s=0.0)
    assert report(membership, 0, 4, asks_to_end="enough") is None
    membership = restarted(membership)
    assert report(membership, 1, 6) is None
    assert report(membership, 0, 4, holds_at=5) is None
    assert report(membership, 1, 7, holds_at=9) is None
    membership.remove(2, "crash", "it never reports", 0.0)
    assert report(membership, 0, 4, holds_at=5) == {"worker": 0, "reason": "enough", "round": 9}
    assert report(membership, 1, 8, holds_at=9, asks_to_end="me too") is None
    for again in (restarted(membership), persistence.rebuild(PLAN, view_of(membership), now_s=0.0)):
        assert again.plan.num_rounds == 9 and again.early_end == membership.early_end
