"""How far a run goes back by itself, and who may take it further back."""

import json
import uuid
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import gossamer as gm
from gossamer.cluster.checkpoints.abandoned import beside_store, write_rollbacks
from gossamer.cluster.coordinator.requests.joining import decided_rollbacks
from gossamer.methods import METHODS
from gossamer.runtime.membership.lineage import series_of
from gossamer.runtime.membership.persistence import begun, dump, load
from gossamer.runtime.membership.protocol import (
    JoinRequest,
    LeaveRequest,
    Report,
    Rollback,
    RollbackRequest,
    Saving,
    WatchRequest,
)
from gossamer.runtime.membership.rollback import decide, end_wait
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.runtime.membership.spec import EventRefused, RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.views import status_of
from gossamer.sim.faults import CrashAt, Faults
from gossamer.sim.listener import NullListener
from gossamer.sim.simulate import simulate
from harnesses.tiers import scheduled
from harnesses.toy_tasks import Quadratic

RUN = "0" * 32
ANYONE = FoundingSettings(min_workers=1, start_timeout=0)
BACK = Rollback(
    generation=1000, from_round=30, to_round=4, workers=(0, 1), skip_data=False, skipped_steps=0
)


def preempted(syncers: int = 0) -> Membership:
    """Return a run that has lost both workers, after worker 0 had saved round 30."""
    run = begun(RunSpec(2, 100, SharedSettings(founding=ANYONE), syncers), RUN, now_s=0)
    at: dict[str, Any] = {"round_started": 30, "rounds_completed": 30, "kept": series_of({30: {}})}
    run.report(Report(worker=0, run_id=RUN, incarnation=1, progress=1, **at), 0)
    for worker in (1, 0):
        run.remove(worker, "crash", "preempted", 0)
    return run


def request(worker: int, *rounds: int, **more: Any) -> JoinRequest:
    return JoinRequest(
        worker=worker,
        role="worker",
        address="localhost:1",
        nonce=uuid.uuid4().hex,
        run_id=RUN if rounds else None,
        checkpoint_rounds=rounds,
        kept=series_of({number: {} for number in rounds}),
        configuration="{}",
        fingerprint=RUN,
        **more,
    )


def returns(run: Membership, worker: int, *rounds: int, **more: Any) -> int | None:
    """Let a worker return with checkpoints; return the round that it resumes from, if any."""
    record = run.join(request(worker, *rounds, **more), 0)
    who: dict[str, Any] = {"worker": worker, "run_id": RUN, "incarnation": record.incarnation}
    run.attach(WatchRequest(round_started=-1, rounds_completed=0, **who), 0)
    return record.entry.round if record.entry and record.entry.start == "checkpoint" else None


@pytest.mark.parametrize(("every", "oldest"), [(0, 28), (1, 28), (10, 20)])
def test_a_run_goes_back_by_an_interval_or_two_rounds(every: int, oldest: int) -> None:
    assert returns(preempted(), 1, oldest, saving=Saving(every=every)) == oldest
    assert returns(preempted(), 1, oldest - 1, saving=Saving(every=every)) is None


@pytest.mark.parametrize("is_of_an_earlier_release", [False, True])
def test_the_wait_outlasts_the_coordinator(*, is_of_an_earlier_release: bool) -> None:
    stored = json.loads(json.dumps(dump(preempted())))
    if is_of_an_earlier_release:
        del stored["saved_rounds"]
    run = load(preempted().plan, stored, now_s=0)
    assert returns(run, 1, 4) is None
    assert "gossamer rollback coordinator.json --to 4" in status_of(run, 0).note
    assert returns(run, 0, 30) == 30


@pytest.mark.parametrize("syncers", [0, 1])
@pytest.mark.parametrize("disk", [(), (3,)])
def test_a_person_decides_if_the_newest_disk_is_lost(syncers: int, disk: tuple[int, ...]) -> None:
    run = preempted(syncers)
    assert returns(run, 0, *disk) is None and returns(run, 1, 4) is None
    assert end_wait(run, RollbackRequest(to_round=30), 1, 0) is None
    assert end_wait(run, RollbackRequest(to_round=4), 1, 0) is not None
    entry = run.seats[1].entry
    assert entry is not None and (entry.start, entry.round) == ("checkpoint", 4)


def test_the_lag_of_uploads_needs_no_decision() -> None:
    run = preempted()
    assert returns(run, 1, 4, saving=Saving(has_url=True)) is None
    assert returns(run, 0, 22, saving=Saving(has_url=True)) == 22


@pytest.mark.parametrize(
    "name", ["factored_gossip", "decoupled_diloco", *scheduled("gasloc", "local_mixvr")]
)
def test_a_simulated_run_waits_for_its_newest_checkpoint(name: str) -> None:
    crashes = (
        CrashAt(worker=1, start=15, return_after=60),
        CrashAt(worker=0, start=65, return_after=30),
    )
    result = simulate(
        method=METHODS[name](inner_steps=4),
        task=Quadratic(),
        workers=2,
        rounds=25,
        timing=gm.Timing(step_time=1.0),
        faults=Faults(crashes=crashes),
        founding=ANYONE,
        checkpoint_every=1,
        listener=NullListener(),
    )
    resumed = {e["worker"]: e["round"] for e in result.history if e["kind"] == "resumed"}
    assert resumed[0] >= 8  # worker 1 has saved 3 rounds at most


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("generation", [0, 1001])
def test_a_rollback_counts_only_if_the_coordinator_has_it(
    tmp_path: Path, generation: int, *, has_keys: bool
) -> None:
    claim, store = request(1, 4, rollbacks=(BACK,), generation=generation), tmp_path / "store"
    with pytest.raises(EventRefused, match="has not decided"):
        decided_rollbacks(claim, preempted(), store, has_keys=has_keys)
    real = BACK.model_copy(update={"to_round": 20})
    write_rollbacks(beside_store(store), RUN, [real])
    assert decided_rollbacks(claim, preempted(), store, has_keys=has_keys) == (real,)


def test_a_coordinator_without_its_store_learns_only_of_past_rollbacks(tmp_path: Path) -> None:
    run = Membership(preempted().plan, RUN, base=7, now_s=0)
    past = request(1, 9, rollbacks=(BACK,), generation=1001)
    assert decided_rollbacks(past, run, tmp_path / "store", has_keys=True) == (BACK,)
    with pytest.raises(EventRefused, match="copy the file"):
        decided_rollbacks(request(1, 4, rollbacks=(BACK,)), run, tmp_path / "store", has_keys=True)


def in_bucket(*rounds: int, generation: int = 0) -> dict[int, dict[str, Any]]:
    return {number: {"run_id": RUN, "generation": generation} for number in rounds}


def resumes_with_bucket(run: Membership, labels: Any, *own: int) -> tuple[int, int | None]:
    """Let worker 1 return alone; return its first round and its lender."""
    run.plan = replace(run.plan, has_bucket=True)
    assert returns(run, 1, *own, saving=Saving(has_url=True)) is None and run.listing.is_wanted
    run.listing.take(labels, 0)
    run.tick(0)
    entry = run.seats[1].entry
    assert entry is not None and entry.start == "checkpoint"
    return entry.round, entry.donor


def test_a_learner_in_its_last_round_borrows_no_end_from_the_bucket() -> None:
    assert resumes_with_bucket(preempted(syncers=1), {0: in_bucket(100)}, 99) == (99, None)


@pytest.mark.parametrize("syncers", [0, 1])
@pytest.mark.parametrize(("own", "lender"), [((), 0), ((4,), 0), ((25,), None)])
def test_the_bucket_lends_an_absent_workers_checkpoint(
    syncers: int, own: tuple[int, ...], lender: int | None
) -> None:
    assert resumes_with_bucket(preempted(syncers), {0: in_bucket(24, 25)}, *own) == (25, lender)


def test_a_checkpoint_that_cannot_be_loaded_is_given_up() -> None:
    run, rounds = preempted(), []
    for _ in range(4):
        rounds.append(resumes_with_bucket(run, {0: in_bucket(24, 25)})[0])
        run.remove(1, "out_of_sync", "damaged", 0)
    assert rounds == [25, 25, 25, 24]


def test_a_rollback_goes_to_a_round_that_only_the_bucket_has() -> None:
    run, labels = preempted(), {0: in_bucket(10, 29)}
    run.retire(run.seats[0], "gone")
    run.listing.labels = labels
    with pytest.raises(EventRefused, match="possible rounds: 10, 29"):
        decide(run, RollbackRequest(to_round=30), 1)
    run.go_back(decide(run, RollbackRequest(to_round=10), 1).rollbacks, 0)
    assert resumes_with_bucket(run, labels, 30) == (10, 0)


@pytest.mark.parametrize(("own", "first"), [((), 30), ((4,), 30), ((29,), 29)])
def test_the_syncer_lends_unless_a_checkpoint_is_recent(own: tuple[int, ...], first: int) -> None:
    run = preempted(syncers=1)
    run.seats[2].saving = Saving(learner_round=30)
    assert returns(run, 1, *own) == first


@pytest.mark.parametrize("beside", [(), ((0, 2), (1, 3))])
def test_a_lost_syncer_is_needed_unless_it_is_a_copy(beside: Any) -> None:
    run = preempted(syncers=2)
    run.plan = replace(run.plan, beside=beside)
    run.seats[2].kept = series_of({30: {"learners": [0]}})
    run.remove(3, "crash", "preempted", 0)
    assert bool(decide(run, RollbackRequest(to_round=None), 1).possible) == bool(beside)
    assert returns(run, 0, 30) == (30 if beside else None)


def test_a_run_does_not_wait_for_a_checkpoint_that_was_found_damaged() -> None:
    run = preempted()
    assert returns(run, 0, 4, 30) == 30
    who: dict[str, Any] = {"worker": 0, "run_id": RUN, "incarnation": run.seats[0].incarnation}
    run.leave(LeaveRequest(cause="out_of_sync", reason="", kept=series_of({4: {}}), **who), 0)
    assert returns(run, 0, 4) == 4
