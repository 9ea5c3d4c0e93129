"""When a learner starts from a syncer, and what a resume with other workers keeps."""

import uuid
from typing import Any

import pytest

from gossamer.cluster.changes import check_changes
from gossamer.errors import ConfigError
from gossamer.methods import DecoupledDiLoCo
from gossamer.runtime.membership.persistence import begun, dump, take_lineage
from gossamer.runtime.membership.protocol import (
    JoinRequest,
    ReassignRequest,
    Report,
    Saving,
    WatchRequest,
)
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.views import note_of

RUN, ROUNDS, SYNCER = "0" * 32, 10, 2


def without_worker_1(started: int, completed: int, **settings: Any) -> Membership:
    run = begun(RunSpec(2, ROUNDS, SharedSettings(**settings), 1), RUN, now_s=0)
    at: dict[str, Any] = {"round_started": started, "rounds_completed": completed}
    run.report(Report(worker=0, run_id=RUN, incarnation=1, progress=1, **at), 0)
    run.remove(1, "crash", "killed", 0)
    return run


def returns(run: Membership, worker: int = 1, **more: Any) -> None:
    more.setdefault("checkpoint_rounds", ())
    request = JoinRequest(
        worker=worker, role="worker", address="localhost:1", nonce=uuid.uuid4().hex, run_id=RUN,
        configuration="{}", fingerprint=RUN, saving=Saving(borrows=True), **more,
    )  # fmt: skip
    run.join(request, 0)
    who: dict[str, Any] = {"worker": worker, "run_id": RUN, "incarnation": 2}
    run.attach(WatchRequest(round_started=-1, rounds_completed=0, **who), 0)


def source(run: Membership) -> tuple[int | None, int]:
    entry = run.seats[1].entry
    assert entry is not None
    return entry.donor, entry.round


@pytest.mark.parametrize("index", [0, 4, ROUNDS - 1])
def test_a_learner_enters_the_round_under_way(index: int) -> None:
    returns(run := without_worker_1(index, index))
    assert source(run) == (SYNCER, index)


def test_nothing_is_lent_after_the_last_round() -> None:
    returns(run := without_worker_1(ROUNDS - 1, ROUNDS))
    assert run.seats[1].phase == "waiting"


@pytest.mark.parametrize("cause", ["away", "lost meanwhile"])
def test_a_joiner_waits_for_its_syncer_and_copies_no_whole_state(cause: str) -> None:
    run = without_worker_1(4, 4)
    if cause == "away":
        run.remove(SYNCER, "crash", "killed", 0)
    returns(run)
    if cause == "lost meanwhile":
        run.remove(SYNCER, "crash", "killed", 0)
    assert run.seats[1].phase == "waiting"
    assert "waits for a syncer" in note_of(run)


@pytest.mark.parametrize("cause", ["asked for", "declined"])
def test_a_donor_steps_in(cause: str) -> None:
    run = without_worker_1(4, 4, needs_donor=cause == "asked for")
    returns(run)
    if cause == "declined":
        who: dict[str, Any] = {"worker": 1, "run_id": RUN, "incarnation": 2}
        run.reassign(ReassignRequest(joiner=1, attempt=1, reason="silent", **who), 0)
    donor, first = source(run)
    assert donor == 0 and first > 4


def test_a_learner_that_a_resume_had_left_out_joins_the_others() -> None:
    run = without_worker_1(7, 7)
    run.remove(0, "stopped", "with the run", 0)
    returns(run, 0, checkpoint_rounds=(7,), generation=1)
    returns(run, 1, checkpoint_rounds=(2,), generation=0)
    assert source(run) == (SYNCER, 7)


def test_a_syncer_inherits_nothing_from_the_worker_that_had_its_peer_id() -> None:
    old = without_worker_1(4, 4)
    old.retire(old.seats[1], "drained")
    old.saved.by_worker = {0: 4, 1: 9}
    new = Membership(RunSpec(1, ROUNDS, SharedSettings(), 1, takes_newcomers=True), RUN, now_s=0)
    take_lineage(new, dump(old), 0)
    assert [record.role for record in new.awaited] == ["worker", "syncer"]
    assert len(new.seats) == 2 and new.saved.by_worker == {0: 4}


@pytest.mark.parametrize("given", [{"quorum": 2}, {"waits": True}, {"syncers_divide": "learners"}])
def test_a_rule_that_counts_on_its_workers_keeps_them(given: dict[str, Any]) -> None:
    method = DecoupledDiLoCo(**given).identity()
    old, new = ({"method": method, "train": {"workers": count}} for count in (2, 3))
    with pytest.raises(ConfigError, match="leave out --workers"):
        check_changes(old, new, has_syncers=True, is_finished=False)


def donors_after_stalls(*, is_heard: bool) -> list[int | None]:
    """Let a joiner's lease run out again and again; return its donor at each return."""
    run = without_worker_1(4, 4)
    donors = []
    now_s = 0.0
    for progress in range(2, 6):
        request = JoinRequest(
            worker=1, role="worker", address="localhost:1", nonce=uuid.uuid4().hex, run_id=RUN,
            configuration="{}", fingerprint=RUN, saving=Saving(borrows=True), checkpoint_rounds=(),
        )  # fmt: skip
        run.join(request, now_s)
        who: dict[str, Any] = {"worker": 1, "run_id": RUN, "incarnation": run.seats[1].incarnation}
        idle: dict[str, Any] = {"round_started": -1, "rounds_completed": 0}
        run.attach(WatchRequest(**idle, **who), now_s)
        run.report(Report(progress=0, **idle, **who), now_s)
        donors.append(source(run)[0])
        if donors[-1] != SYNCER:
            break
        now_s = run.seats[1].due_s(run.plan) + 1
        run.heard_until(now_s)
        others: dict[str, Any] = {"run_id": RUN, "incarnation": 1, "progress": progress}
        run.report(Report(worker=0, round_started=4, rounds_completed=4, **others), now_s)
        run.report(Report(worker=SYNCER, round_started=4, rounds_completed=1, **others), now_s)
        if is_heard:
            run.report(Report(progress=0, **idle, **who), now_s)
        run.tick(now_s)
        assert run.seats[1].phase == "lost"
    return donors


def test_the_syncers_are_blamed_for_a_second_stall_but_not_for_the_joiners_silence() -> None:
    assert donors_after_stalls(is_heard=False) == [SYNCER] * 4
    assert donors_after_stalls(is_heard=True) == [SYNCER, SYNCER, 0]
