"""The data order of asynchronous sites: real positions and a ledger, with scripted merges."""

import asyncio
import threading
from collections import Counter
from types import SimpleNamespace

import pytest

from gossamer.cluster.process.data.position import DataPlan, Position
from gossamer.runtime.order.cursor import Cursor
from gossamer.runtime.order.division import Batching
from gossamer.runtime.order.ledger import DataLedger, Sites

H, SIZE = 30, 2


class Site:
    """A loop with its position, and in the place of `DataClaims` a direct line to the ledger."""

    def __init__(self, run, worker, state):
        self.run, self.worker, self.has_news = run, worker, threading.Event()
        self.round, step, schedule = self.saved = state
        self.replica = SimpleNamespace(
            worker=worker, steps_completed=step, skipped_steps=0, schedule=dict(schedule)
        )
        self.position = Position(run.data_plan, lambda told: told())
        self.seen, self.unmerged, self.is_cut = [], [], False  # step and epoch; places
        asyncio.run(self.position.enter(self.replica, self.round, self.connect))

    def connect(self, account):
        self.account = account
        return self

    async def enter(self):
        self.ask_soon(None)

    async def send(self, until):
        self.ask_soon(None)

    def ask_soon(self, wish):
        if self.is_cut:
            return wish and self.account.grant_alone(wish)
        there = self.run.incarnations
        sites = Sites(there, there, there, lambda _: [*there], self.run.syncers)
        self.account.take(self.run.ledger.answer(self.worker, self.account.next_claim(wish), sites))
        return self.account.answer.grant

    def result_of(self, asked):
        return asked

    @property
    def is_over(self):
        return self.replica.rounds_passed == self.run.data_plan.rounds

    def step(self):
        position, replica = self.position, self.replica
        position.follow(position.take_entry(), replica.steps_completed)
        if position.begin_turn(1, self.round):
            head = position.queue.peek(0)
            self.seen.append((position.queue.step, head.epoch))
            self.unmerged.append(head.places)
            self.run.trained.update(head.places)
            position.queue.read += SIZE
            position.advance()
        position.show_in(replica)
        while self.round < min(replica.rounds_passed, self.run.data_plan.rounds - 1):
            self.pass_boundary()

    def pass_boundary(self, *, is_last=False, all_leave=False):
        self.round += 1
        options = {"is_last": is_last, "all_leave": all_leave}
        options |= {"unmerged": len(self.unmerged), "reaches_all": bool}
        asyncio.run(self.position.pass_boundary(self.replica, self.round, **options))
        self.saved = self.round, self.replica.steps_completed, dict(self.replica.schedule)

    def settle(self, *, are_lost=False, versions=()):
        for places in () if are_lost else self.unmerged:
            self.run.model.update(places)
        self.unmerged = []
        self.replica.on_settled(len(self.seen), are_lost, versions)
        if self.has_news.is_set():
            self.has_news.clear()
            self.ask_soon(None)


class Run:
    """Two planned sites. `model` counts the merged places, and `trained` all."""

    def __init__(self, steps=300, epochs=1, cursor=None):
        self.data_plan = DataPlan(
            batching=Batching(2 * SIZE * steps // epochs, (SIZE, SIZE)), size=SIZE, prefetched=0,
            steps=steps, rounds=steps // H, inner_steps=H, is_by_epochs=True, is_asynchronous=True,
            shares_data=cursor is None, cursor=cursor,
        )  # fmt: skip
        self.each_once = Counter(range(2 * SIZE * steps))
        self.ledger, self.model, self.trained = DataLedger(), Counter(), Counter()
        self.sites, self.incarnations, self.syncers = {}, {}, [(2, 1)]
        self.start(0)
        self.start(1)

    def start(self, worker, state=(0, 0, {})):
        self.incarnations[worker] = self.trained.total()
        self.sites[worker] = Site(self, worker, state)
        return self.sites[worker]

    def kill(self, worker):
        del self.incarnations[worker]
        return self.sites.pop(worker)

    def train(self, ticks=10_000, slowdown=1):
        """Merge after every fifth tick; site 1 takes `slowdown` ticks for a step."""
        for tick in range(1, ticks + 1):
            for site in self.sites.values():
                if not site.is_over and (site.worker != 1 or tick % slowdown == 0):
                    site.step()
                if site.unmerged and (site.is_over or tick % 5 == 0) and not site.is_cut:
                    site.settle()

    @property
    def repeated_steps(self):
        return (self.trained.total() - len(self.trained)) / SIZE


@pytest.mark.parametrize("ticks", [58, 60, 64, 87, 283])
def test_a_kill_repeats_only_the_steps_since_the_last_merge(ticks):
    run = Run()
    run.train(ticks)
    run.kill(1)
    run.train()
    assert run.model == run.each_once and run.repeated_steps == ticks % 5
    assert run.sites[0].seen == sorted(run.sites[0].seen)


@pytest.mark.parametrize("slowdown", [1, 3, 10])
def test_sites_of_any_speed_keep_near_the_count_of_examples(slowdown):
    run = Run()
    while run.trained.total() < 2 * SIZE * 260:
        run.train(30, slowdown)
        for site in run.sites.values():
            assert abs(site.replica.steps_completed - run.trained.total() / (2 * SIZE)) <= H / 2
    if slowdown == 1:
        assert [step for step, _ in run.sites[1].seen] == [*range(270)]


@pytest.mark.parametrize("slowdown", [1, 2])
@pytest.mark.parametrize("steps", [30, 60, 300])
def test_sites_end_within_a_few_steps_of_each_other(steps, slowdown):
    run = Run(steps)
    while not any(site.is_over for site in run.sites.values()):
        run.train(slowdown, slowdown)
    assert 2 * steps - run.trained.total() / SIZE <= 2
    run.train()
    assert run.trained == run.each_once


@pytest.mark.parametrize("pause", [100, 1000])
def test_a_paused_site_sees_every_epoch_and_repeats_nothing(pause):
    run = Run(epochs=30)
    run.train(10)
    run.train(pause, slowdown=pause + 1)
    run.train()
    assert all({epoch for _, epoch in own.seen} == {*range(30)} for own in run.sites.values())
    assert run.trained == run.each_once


@pytest.mark.parametrize("is_cut", [False, True])
def test_steps_that_are_lost_after_the_last_are_trained_again(is_cut):
    run = Run()
    run.train(20)
    run.train(slowdown=10**6)
    late = run.sites[1]
    while not late.is_over:
        late.step()
    late.is_cut, lost = is_cut, len(late.unmerged)
    late.settle(are_lost=True)
    run.train()
    late.settle()
    assert run.model == run.each_once and run.repeated_steps == lost > 0
    assert late.seen == sorted(late.seen) and late.seen[-1] == (299, 0)


@pytest.mark.extended
@pytest.mark.parametrize("is_received", [False, True])
@pytest.mark.parametrize("losses", ["site syncer", "syncer site", "site hub", "hub site", "site"])
def test_a_merge_is_trained_again_only_if_nobody_has_it(losses, is_received):
    run = Run()
    stays, leaves = run.sites.values()
    leaves.settle(versions=[0, 0])
    for _ in range(5):
        leaves.step()
    leaves.settle(versions=[4, 5])
    stays.settle(versions=[4, 5 * is_received])
    for lost in losses.split():
        for site in 2 * [*run.sites.values()]:
            site.ask_soon(None)
        if lost == "site":
            run.kill(1)
        else:
            run.syncers, run.ledger = [(2, 2)], DataLedger() if lost == "hub" else run.ledger
    run.train()
    assert run.trained.keys() == run.each_once.keys()
    assert run.repeated_steps == (0 if is_received or losses == "site" else 5)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("restarts", "is_received", "holder_merges", "repeated"),
    [
        ("syncer", False, False, 5),
        ("hub", False, False, 5),
        ("syncer", True, False, 0),
        ("syncer", False, True, 0),
        ("hub", False, True, 0),
        ("nothing", False, False, 0),
    ],
)
def test_a_merge_is_trained_again_if_a_new_syncer_goes_on_without_its_holder(
    restarts, is_received, holder_merges, repeated
):
    run = Run()
    other, holder = run.sites.values()

    def claim(site, versions):
        site.settle(versions=versions)
        site.ask_soon(None)

    for _ in range(5):
        holder.step()
    claim(holder, [4, 5])
    claim(other, [4, 5] if is_received else [1, 2])
    if restarts != "nothing":
        run.syncers, run.ledger = [(2, 2)], DataLedger() if restarts == "hub" else run.ledger
    other.ask_soon(None)
    if holder_merges:
        claim(holder, [10, 11])
    claim(other, [13, 14])
    holder.ask_soon(None)
    run.train()
    assert run.trained.keys() == run.each_once.keys() and run.repeated_steps == repeated


def test_a_site_that_has_ended_alone_goes_back_to_the_runs_step():
    run = Run()
    run.train(20)
    fast, slow = run.sites.values()
    slow.ask_soon(None)  # confirms its newest grant, which the fast site then hears of
    fast.ask_soon(None)
    fast.is_cut = True
    while not fast.is_over:
        fast.step()
    fast.is_cut, trained_steps = False, run.trained.total() // (2 * SIZE)
    fast.settle()
    fast.step()
    assert abs(fast.seen[-1][0] - trained_steps) <= 1 and trained_steps < 200
    run.train()
    assert run.model == run.each_once


def test_a_resume_with_fewer_sites_trains_what_was_not_merged():
    run = Run()
    run.train(43)
    for worker in (1, 0):
        run.sites[worker].pass_boundary(is_last=True)
        state = run.kill(worker).saved
    run.ledger = DataLedger()
    run.start(0, state)
    run.train()
    assert run.model == run.each_once and run.repeated_steps == 2 * 3


@pytest.mark.parametrize("is_received", [False, True])
def test_a_stop_counts_only_the_merges_that_a_sites_own_checkpoint_has(is_received):
    """The other site and the syncer may not come back, as when their hosts are replaced."""
    run = Run()
    stays, leaves = run.sites.values()
    for _ in range(5):
        leaves.step()
    leaves.settle(versions=[4, 5])
    stays.step()
    stays.settle(versions=[4, 5 * is_received])
    for site in (leaves, stays):
        site.pass_boundary(is_last=True, all_leave=True)
    run.kill(1)
    state = run.kill(0).saved
    run.ledger = DataLedger()
    run.start(0, state)
    run.train()
    assert run.trained.keys() == run.each_once.keys()
    assert run.repeated_steps == (0 if is_received else 5)


def test_a_rollback_forgets_the_merges_and_the_count_since_its_round():
    run = Run()
    run.train(2 * H)
    model = run.model.copy()
    run.train(20)
    states = [run.kill(worker).saved for worker in (0, 1)]
    run.model = model
    sites = [run.start(worker, state) for worker, state in enumerate(states)]
    run.train()
    assert set(run.model) == set(run.each_once)
    assert [own.seen[0] for own in sites] == [(2 * H, 0)] * 2


def test_a_site_with_an_older_state_enters_at_the_runs_step_and_epoch():
    run = Run(epochs=4)
    run.train(85)
    assert run.sites[0].saved[1] == 60
    added = run.start(3, run.sites[0].saved)
    added.step()
    assert added.seen == [(85, 1)]


def test_discarded_steps_on_own_data_are_named_and_made_up_for(notices):
    run = Run(cursor=Cursor(1))
    run.train(83)
    run.sites[1].settle(are_lost=True)
    run.train()
    assert run.model == run.each_once and run.repeated_steps == 3
    assert notices.codes == ["own_data_discarded"]


def test_own_data_goes_on_after_its_last_merged_step():
    run = Run(cursor=Cursor(1))
    run.train(83)
    back = run.start(1, run.kill(1).saved)
    back.step()
    assert back.position.queue.settings.read == 80 * SIZE


@pytest.mark.extended
@pytest.mark.parametrize("cut", [(0, 1, 3, 4), (1,), (4,)])
def test_sites_without_the_coordinator_repeat_nothing_and_then_take_their_part_again(cut):
    run = Run(steps=900)
    run.train(H)
    for worker in (3, 4):
        run.start(worker, run.sites[0].saved)
    run.train(20)
    for worker in cut:
        run.sites[worker].is_cut = True
    run.train(150 if cut[1:] else 20)
    run.ledger = DataLedger()
    for site in run.sites.values():
        site.is_cut = False
        site.ask_soon(None)
    run.train()
    assert run.model == run.trained == run.each_once
    assert all(abs(len(own.seen) - 450) <= H for own in run.sites.values())
