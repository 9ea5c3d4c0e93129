"""Runs that grow, workers that are retired, and resumes with workers that were not planned."""

import json
import re
from dataclasses import replace
from typing import Any

import pytest
from test_membership import RUN, Rig

from gossamer.cluster.coordinator.requests.joining import check_growth
from gossamer.errors import ConfigError
from gossamer.methods import DecoupledDiLoCo, GASLoC, LocalSGD, Method
from gossamer.methods.auto_outer import resolve_outer
from gossamer.runtime.membership.persistence import begun, dump, take_lineage
from gossamer.runtime.membership.protocol import Series, encode
from gossamer.runtime.membership.rollback import FutileWait, is_futile, patience_s
from gossamer.runtime.membership.spec import EventRefused
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.stops import drain
from gossamer.runtime.membership.views import note_of, status_of, view_of
from gossamer.runtime.performance.goodput import Effort
from harnesses.tiers import scheduled

RETIRE_S, START_S = 100.0, 10.0


def elastic(workers: int, syncers: int = 0, max_workers: int | None = 4) -> Rig:
    """Return a running run that was planned with two workers, and has grown to `workers`."""
    rig = Rig(8, num_rounds=10**6, max_workers=None, retire_after=RETIRE_S, start_timeout=START_S)
    founding = rig.plan.founding.model_copy(update={"max_workers": max_workers})
    settings = replace(rig.plan.settings, founding=founding)
    rig.plan = replace(
        rig.plan, num_workers=2, num_syncers=syncers, takes_newcomers=True, settings=settings
    )
    rig.members = begun(rig.plan, RUN, now_s=rig.now)
    for peer in range(2 + syncers):
        rig.incarnation[peer], rig.running[peer] = 1, True
    for _ in range(workers - 2):
        rig.enter(None)
    train(rig, 3)
    return rig


def train(rig: Rig, rounds: int) -> None:
    for _ in range(rounds):
        rig.now += 1
        for seat in rig.members.seats:
            if seat.role == "worker":
                rig.step(seat.worker)


def kill_all(rig: Rig) -> None:
    for seat in rig.members.seats:
        rig.kill(seat.worker)


def starts(rig: Rig) -> dict[int, str]:
    return {entry.worker: entry.start for entry in view_of(rig.members).entries}


def retired(rig: Rig) -> list[int]:
    return [row.worker for row in status_of(rig.members, rig.now).workers if row.retired]


def change_settings(rig: Rig) -> None:
    saved = json.loads(json.dumps(dump(rig.members)))
    rig.members = Membership(rig.plan, RUN, history=True, now_s=rig.now)
    take_lineage(rig.members, saved, rig.now)


def test_a_run_grows_to_its_maximum_and_without_one_only_by_named_indices() -> None:
    rig = elastic(4)
    assert status_of(rig.members, rig.now).members == (0, 1, 2, 3)
    assert rig.join(None) is None
    with pytest.raises(EventRefused, match="max_workers allows 4"):
        rig.members.join(rig.request(4), rig.now)
    rig = elastic(2, max_workers=None)
    assert rig.join(None) is None and rig.join(2) is not None


@pytest.mark.parametrize("restart", [Rig.restart, change_settings])
@pytest.mark.parametrize("back", [(0, 1, 2, 3), (2, 3)])
def test_a_resume_waits_a_while_for_as_many_as_the_run_had(restart: Any, back: Any) -> None:
    rig = elastic(4)
    kill_all(rig)
    restart(rig)
    for worker in back:
        assert rig.members.phase == "gathering"
        rig.enter(worker, (3,))
    if len(back) < 4:
        assert "cluster.start_timeout" in note_of(rig.members)
        rig.wait(START_S)
    assert starts(rig) == dict.fromkeys(back, "checkpoint")


@pytest.mark.parametrize("restart", [Rig.restart, change_settings])
@pytest.mark.parametrize("returns", [True, False])
def test_a_newcomers_newer_state_is_awaited_until_it_is_retired(
    restart: Any, returns: bool
) -> None:
    rig = elastic(3)
    rig.kill(0)
    rig.kill(1)
    train(rig, 20)
    rig.report(2, kept=(Series(first=20, count=1, step=1, generation=0),))
    rig.kill(2)
    restart(rig)
    rig.wait(2 * RETIRE_S)  # with nobody there
    rig.enter(0, (2,))
    rig.enter(1, (2,))
    rig.wait(RETIRE_S - 1)
    assert "worker 2 has saved round 20" in note_of(rig.members)
    assert not is_futile(rig.members)
    if returns:
        rig.enter(2, (20,))
        assert starts(rig) == {0: "donor", 1: "donor", 2: "checkpoint"}
        assert "warning" not in dict(rig.members.take_events())
    else:
        rig.wait(1)
        assert starts(rig) == {0: "checkpoint", 1: "checkpoint"}
        events = dict(rig.members.take_events())
        assert "checkpoint of round 20" in events["retired"]["reason"]
        assert re.search("from round 2, .* up to 20, .* worker 2 ", events["warning"]["message"])


@pytest.mark.parametrize(("held", "then"), [((2,), "gives them up"), ((), "fails")])
def test_a_wait_ends_some_time_after_all_have_come_without_the_checkpoint(
    held: tuple[int, ...], then: str
) -> None:
    rig = elastic(2)
    train(rig, 20)
    rig.report(1, kept=(Series(first=20, count=1, step=1, generation=0),))
    assert [row.saved_round for row in status_of(rig.members, rig.now).workers] == [0, 20]
    kill_all(rig)
    rig.restart()
    rig.enter(0, held)
    wait = FutileWait()
    assert not any(wait.is_over(rig.members, at_s) for at_s in (0, 1000))
    rig.enter(1, ())
    limit_s = patience_s(rig.members.plan)
    assert note_of(rig.members).endswith(f"the run {then} after {limit_s:g} s")
    found = [wait.is_over(rig.members, 1000 + later_s) for later_s in (0, limit_s - 1, limit_s)]
    assert found == [False, False, True]


@pytest.mark.parametrize("restart", [Rig.restart, Rig.rebuild, change_settings])
def test_a_retired_worker_blocks_no_resume_and_may_come_back(restart: Any) -> None:
    rig = elastic(2)
    rig.kill(1)
    drain(rig.members, 1)
    assert retired(rig) == [1]
    rig.kill(0)
    restart(rig)
    rig.enter(0, (2,))
    rig.enter(None)
    assert starts(rig) == {0: "checkpoint", 1: "donor"} and not retired(rig)


def test_a_newcomer_that_a_new_store_does_not_know_is_told_to_join_again() -> None:
    rig = elastic(3)
    rig.members = Membership(rig.plan, RUN, history=True, now_s=rig.now)
    rig.members.detach(2, 1, rig.now)
    rig.members.pinged(2, 1, "refused", rig.now)
    with pytest.raises(EventRefused) as refused:
        rig.leave(2)
    assert refused.value.code == "expelled"


def test_a_new_run_waits_for_its_planned_workers_however_long() -> None:
    rig = Rig(2, retire_after=1.0)
    rig.enter(0)
    rig.wait(5)
    assert starts(rig) == {0: "wait"}


def test_a_syncer_is_retired_with_its_site() -> None:
    rig = elastic(2, syncers=2)
    rig.members.plan = replace(rig.plan, beside=((0, 2), (1, 3)))
    kill_all(rig)
    rig.enter(0, (2,))
    rig.members.join(rig.request(2, (5,)).model_copy(update={"role": "syncer"}), rig.now)
    rig.incarnation[2], rig.running[2] = 2, True
    rig.attach(2)
    rig.wait(RETIRE_S)
    assert retired(rig) == [1, 3] and starts(rig) == {0: "checkpoint", 2: "checkpoint"}


def test_a_retired_worker_no_longer_lowers_goodput() -> None:
    def report(worker: int, time_s: float) -> float | None:
        times = dict.fromkeys(("time_s", "useful_s", "settled_s"), time_s)
        rig.report(worker, effort=Effort(process="a", rounds=1, round_s=1.0, **times))
        return status_of(rig.members, rig.now).goodput

    rig = elastic(2)
    assert report(0, 10.0) == report(1, 10.0) == 1
    rig.kill(1)
    rig.wait(90)
    assert report(0, 100.0) == pytest.approx(110 / 200)
    rig.wait(10)
    assert report(0, 110.0) == 1


@pytest.mark.parametrize(("syncers", "count"), [(1, 300), *scheduled((1, 1100), (0, 1100))])
def test_many_replacements_leave_all_sizes_as_they_were(syncers: int, count: int) -> None:
    rig, sizes = elastic(4, syncers), []
    for number in range(1, count + 1):
        rig.kill(rig.plan.places[number % 4])
        rig.enter(None)
        train(rig, 3)
        rig.members.take_events()
        if number in (100, count):
            messages = encode(view_of(rig.members)), encode(status_of(rig.members, rig.now))
            texts = [
                *map(bytes.decode, messages),
                json.dumps(dump(rig.members)),
                repr(rig.members.seats),
            ]
            sizes.append([len(re.sub(r"\w+", "0", text)) for text in texts])  # counters get longer
    assert sum(seat.incarnation for seat in rig.members.seats) == count + 4 + syncers
    assert sizes[1] == pytest.approx(sizes[0], rel=0.02)


@pytest.mark.parametrize(
    ("method", "name"),
    [
        (GASLoC(topology={"name": "edges", "pairs": [[0, 1]]}), "a fixed edge list"),
        (DecoupledDiLoCo(syncers=2, syncers_divide="learners"), "syncers_divide"),
        (LocalSGD(), "local_sgd"),
        (GASLoC(topology="random_pairs", outer_momentum=0.9), "with 3 workers"),
    ],
)
def test_what_cannot_grow_is_refused_by_name(method: Method, name: str) -> None:
    rig = elastic(2)
    check_growth(method, rig.members, rig.request(1))
    with pytest.raises(EventRefused, match=name):
        check_growth(method, rig.members, rig.request(2))


def test_automatic_outer_values_are_stable_up_to_the_maximum() -> None:
    method = GASLoC(outer="auto", topology="one_peer_exponential")
    with pytest.raises(ConfigError, match="drift apart"):
        resolve_outer(method, 2, 1000).check_growth(2, 16)
    resolve_outer(method, 2, 1000, most=16).check_growth(2, 16)
