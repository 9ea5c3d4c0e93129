"""The division of a model's fragments among spread syncers."""

from collections import Counter
from typing import Any

import pytest

from gossamer.runtime.membership import persistence
from gossamer.runtime.membership.ownership import Candidate, reassigned, relative_rates
from gossamer.runtime.membership.protocol import JoinRequest, PairRate, Report, Saving, WatchRequest
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.views import note_of, view_of

EVEN = (0, 1, 2, 3) * 3
RUN = "a" * 32
SITES = 3
FRAGMENTS = 6


def test_only_a_lost_syncers_fragments_move_and_they_return_with_it() -> None:
    without = reassigned(EVEN, [Candidate(0), Candidate(1), Candidate(3)])
    assert Counter(without) == {0: 4, 1: 4, 3: 4}
    assert [p for p in range(12) if without[p] != EVEN[p]] == [2, 6, 10]
    assert reassigned(without, list(map(Candidate, range(4)))) == EVEN


@pytest.mark.parametrize(
    ("given", "share"),
    [
        ({"is_slow": True}, 0),
        ({"is_closed": True}, 0),
        ({"room": 1}, 1),
        ({"takes_more": False}, 3),
    ],
)
def test_a_weak_syncer_gets_less(given: dict[str, Any], share: int) -> None:
    owners = reassigned(EVEN, [Candidate(0, **given), *map(Candidate, (1, 2, 3))])
    others = [owners.count(peer) for peer in (1, 2, 3)]
    assert owners.count(0) == share and max(others) - min(others) <= 1


def test_a_lost_share_goes_to_a_syncer_with_the_weights_and_the_room() -> None:
    apart = Candidate(0, has_worker=False, takes_more=False)
    assert reassigned((2, 2), [apart, Candidate(1, takes_more=False)]) == (1, 1)
    assert reassigned((1, 2), [Candidate(1, room=1)]) == (1, 2)


def test_a_link_is_judged_by_its_slower_direction() -> None:
    rates = {(a, b): 1.0 if a == 2 else 10.0 for a in range(3) for b in range(3) if a != b}
    assert relative_rates(rates) == {0: 1, 1: 1, 2: 0.1}


class Run:
    """Three sites with a syncer each (peers 3 to 5), and a spare seat (6)."""

    def __init__(self) -> None:
        plan = RunSpec(SITES, 99, SharedSettings(), 4, takes_newcomers=True, moves_fragments=True)
        self.membership = Membership(plan, RUN, now_s=0)
        self.now_s = 0
        self.pairs: list[PairRate] = []
        self.room = FRAGMENTS

    def join(self, peer: int, machine: int, **more: Any) -> None:
        given = {"address": f"host:{peer}", "nonce": f"{peer + 99 * self.now_s:032x}"}
        request = JoinRequest.model_construct(
            worker=peer,
            role=self.membership.plan.role_of(peer),
            network=f"machine {machine}",
            **given
            | {"run_id": None, "checkpoint_rounds": (), "saving": Saving(borrows=True)}
            | more,
        )
        self.membership.join(request, self.now_s)
        self.membership.attach(WatchRequest(**self._of(peer, -1)), self.now_s)

    def _of(self, peer: int, started: int) -> dict[str, Any]:
        incarnation = self.membership.seats[peer].incarnation
        rounds = {"round_started": started, "rounds_completed": 0}
        return {"worker": peer, "run_id": RUN, "incarnation": incarnation, **rounds}

    def begin(self, first_syncers_machine: int = 0) -> Run:
        for peer, machine in enumerate([0, 1, 2, first_syncers_machine, 1, 2]):
            self.join(peer, machine)
        return self

    def train(self, seconds: int) -> Counter[int]:
        """Let all processes report for so long, and return the shares."""
        for _ in range(seconds):
            self.now_s += 1
            for record in [record for record in self.membership.seats if record.alive]:
                saving = record.saving
                if record.role == "syncer":
                    saving = Saving(held=(False,) * FRAGMENTS, room=self.room)
                pairs = tuple(pair for pair in self.pairs if pair.destination == record.worker)
                more = {"progress": self.now_s, "step": self.now_s, "pairs": pairs}
                report = Report(**self._of(record.worker, 0), **more, saving=saving)
                self.membership.report(report, self.now_s)
            self.membership.tick(self.now_s)
        return Counter(view_of(self.membership).owners)

    def notices(self) -> list[str]:
        events = self.membership.take_events()
        return [fields["message"] for _, fields in events if "message" in fields]

    def lose(self, *peers: int) -> None:
        for peer in peers:
            self.membership.remove(peer, "crash", "killed", self.now_s)


def test_a_returning_site_borrows_from_the_others_and_merges_again_once_it_trains() -> None:
    run = Run().begin()
    assert run.train(1) == {3: 2, 4: 2, 5: 2}
    run.lose(0, 3)
    assert run.train(0) == {4: 3, 5: 3} and run.membership.seats[3].retired
    run.join(3, 0)
    assert run.train(30) == {4: 3, 5: 3}
    run.join(0, 0)
    assert run.membership.seats[0].donor == 4
    assert run.train(30) == {3: 2, 4: 2, 5: 2}


def test_a_joiner_borrows_from_a_syncer_that_has_a_learners_remainder() -> None:
    run = Run().begin()
    run.train(1)
    run.membership.seats[5].saving = Saving(learner_round=1)
    run.join(7, 3)
    assert run.membership.seats[7].donor == 5


def test_an_added_site_takes_a_share() -> None:
    run = Run().begin()
    run.join(6, 3)
    run.join(7, 3)
    assert run.train(30)[6] == 1


def test_a_start_awaits_the_sites_syncers_and_no_spare() -> None:
    run = Run()
    for peer in range(5):
        run.join(peer, peer % SITES)
    assert note_of(run.membership).endswith("waiting for syncer 2")


def test_closed_sites_leave_all_to_the_coordinators_syncer_even_while_it_restarts() -> None:
    run = Run().begin(first_syncers_machine=9)
    assert set(run.train(5)) == {3}
    run.pairs = [PairRate(source=s, destination=0, bytes_per_s=1, path="relayed") for s in (4, 5)]
    assert set(run.train(30)) == {3}
    run.lose(3)
    assert set(run.train(1)) == {3}
    assert Run().begin(first_syncers_machine=9).train(30) == {3: 2, 4: 2, 5: 2}


def test_the_first_of_closed_syncers_merges_all_until_the_paths_improve() -> None:
    run = Run().begin()
    for path, shares in ("relayed", {3: 6}), ("tunnel", {3: 2, 4: 2, 5: 2}):
        run.pairs = [PairRate(source=s, destination=1, bytes_per_s=1, path=path) for s in (3, 4, 5)]
        assert run.train(30) == shares


def closed_to_the_last_site() -> Run:
    run = Run().begin()
    run.pairs = [PairRate(source=4, destination=2, bytes_per_s=None, path="relayed")]
    assert run.train(30) == {3: 3, 5: 3}
    assert "syncer 1 0% (reached through the relay)" in run.notices()[0]
    return run


def test_a_syncer_is_open_again_once_the_site_that_needed_the_relay_is_retired() -> None:
    run = closed_to_the_last_site()
    run.lose(2, 5)
    assert run.train(30) == {3: 6}
    assert run.train(600) == {3: 3, 4: 3}


def test_a_syncer_is_open_again_once_a_restarted_site_has_needed_no_relay() -> None:
    run = closed_to_the_last_site()
    run.lose(2)
    run.pairs = []
    run.join(2, 2)
    assert run.train(5)[4] == 0
    assert run.train(30)[4] == 2


def test_a_slow_link_loses_its_share_if_that_lasts_and_gets_it_back() -> None:
    def pairs(rate: float) -> list[PairRate]:
        rates = {(a, b): rate if 2 in (a, b) else 1.0 for a in range(3) for b in range(3)}
        return [
            PairRate(source=a, destination=b + SITES, bytes_per_s=own, path="direct")
            for (a, b), own in rates.items()
        ]

    run = Run().begin()
    for rate, seconds, share in (0.7, 40, 2), (0.5, 20, 2), (0.5, 20, 0), (0.7, 20, 0), (0.9, 2, 2):
        run.pairs = pairs(rate)
        assert run.train(seconds)[5] == share
    assert run.notices()[0].endswith("syncer 1 50%, syncer 2 0% (slow link)")


def test_too_little_memory_is_said_once() -> None:
    run = Run().begin()
    run.room = 1
    run.train(3)
    assert sum("memory for 3 of the model's 6 fragments" in text for text in run.notices()) == 1


@pytest.mark.parametrize("is_whole", [True, False])
def test_a_resume_leaves_weights_where_they_are_and_borrows_only_a_whole_model(is_whole) -> None:
    run = Run()
    holdings = {3: (2, (True, False, False)), 4: (9, (False, False, is_whole))}
    holdings[5] = 9, (True, True, False)
    for peer, (saved, held) in holdings.items():
        saving = Saving(held=held, learner_round=saved)
        run.join(peer, peer - SITES, saving=saving, run_id=RUN, checkpoint_rounds=(7,))
    for worker in range(SITES):
        run.join(worker, worker, run_id=RUN, checkpoint_rounds=(1,))
    assert run.membership.owners == (5, 5, 4 if is_whole else 5)
    assert view_of(run.membership).entry(0).round == (9 if is_whole else 1)


def test_the_owners_outlast_the_coordinator_and_its_store() -> None:
    run = Run().begin()
    run.lose(4)
    membership = run.membership
    loaded = persistence.load(membership.plan, persistence.dump(membership), now_s=0)
    rebuilt = persistence.rebuild(membership.plan, view_of(membership), now_s=0)
    assert loaded.owners == rebuilt.owners == membership.owners == (3, 3, 5)
