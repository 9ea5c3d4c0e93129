"""The data order through random failures, against a model that counts each example."""

import json
import random
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from gossamer.runtime.order.account import Account, stored_order
from gossamer.runtime.order.cursor import Cursor
from gossamer.runtime.order.division import Batching
from gossamer.runtime.order.ledger import DataLedger, Sites
from gossamer.runtime.order.messages import Claim
from gossamer.runtime.order.permutation import shuffled, strided
from gossamer.runtime.order.queue import AsynchronousQueue, QueueSettings, StepQueue
from gossamer.runtime.order.ranges import Ranges
from harnesses.tiers import by_tier

H, EPOCHS = 5, 3


class World:
    """Sites that step in turn. `model` has the places of each completed round, by its number."""

    def __init__(self, batching, *, is_asynchronous=False, keeps_steps=False, ahead=0):
        self.keeps_steps, self.ahead = keeps_steps, ahead  # steps that the loop draws in advance
        self.members, self.steps = {}, {}  # by round; by round and site
        self.batching, self.is_asynchronous = batching, is_asynchronous
        self.ledger = DataLedger()
        self.incarnations, self.accounts, self.queues, self.unsaved = {}, {}, {}, {}
        self.model, self.disks = [], {}
        self.count = self.skipped_steps = 0
        self.enter(dict.fromkeys(range(len(batching.sizes)), (0, 0, None)))

    @property
    def last_step(self):
        return EPOCHS * self.batching.epoch_steps

    def enter(self, states):
        for site, (index, step, saved) in states.items():
            self.incarnations[site] = self.count = self.count + 1
            division, done = stored_order(saved, self.batching, step)
            claim = Claim(
                division=division, batching=self.batching, round=index, step=step, done=done.spans,
                rescales=True, is_asynchronous=self.is_asynchronous,
                skipped_steps=self.skipped_steps,
            )  # fmt: skip
            self.accounts[site], self.unsaved[site] = Account(site, claim), []
        for site in [*self.accounts] * 2:
            self.ask(site, None)
        for site in states:
            claim, sizes = self.accounts[site].claim, self.batching.sizes
            settings = QueueSettings(
                division=claim.division, site=site, size=sizes[site % len(sizes)], step=claim.step,
                last_step=self.last_step, inner_steps=H, keeps_steps=self.keeps_steps,
            )  # fmt: skip
            self.accounts[site].claim = replace(claim, inner_steps=H, last_step=self.last_step)
            kind = AsynchronousQueue if self.is_asynchronous else StepQueue
            self.queues[site] = kind(settings, lambda wish, site=site: self.ask(site, wish))

    def ask(self, site, wish):
        account, there = self.accounts[site], self.incarnations
        if self.ledger is None:
            return wish and account.grant_alone(wish)
        claim = account.next_claim(wish)
        sites = Sites(there, there, there, lambda index: self.members.get(index, [*there]))
        account.take(self.ledger.answer(site, claim, sites))
        return account.answer.grant

    def step(self, site):
        queue, index = self.queues[site], self.accounts[site].claim.round
        if not self.is_asynchronous:
            queue.begin_round(self.members.setdefault(index, [*self.queues]))
        queue.prepare()
        if not queue.is_over:
            queue.peek(3)  # as a loader that prefetches
            for drawn in range(self.ahead):
                if queue.peek(drawn) is not None:
                    queue.top_up(drawn)
                    queue.num_drawn = max(queue.num_drawn, drawn + 1 + bool(queue.peek(drawn + 1)))
            self.steps.setdefault((index, site), []).append(queue.step % H)
            self.unsaved[site] += queue.peek(0).places
            if self.is_asynchronous:
                queue.run_step = self.accounts[site].run_step()
            queue.advance()
            if self.is_asynchronous:
                self.accounts[site].add_step(queue.end_round()[0])

    def round(self, slow=None):
        """Do a round, in which the site `slow` does a third of its steps."""
        ends = {site: min(q.step + H, self.last_step) for site, q in self.queues.items()}
        for tick in range(10**6):
            busy = [site for site, queue in self.queues.items() if queue.step < ends[site]]
            if set(busy) <= {slow} or (self.is_asynchronous and tick == H):
                break
            for site in busy:
                if site != slow or tick % 3 == 0:
                    self.step(site)
        for site, queue in self.queues.items():
            if not self.is_asynchronous:
                queue.skip_to(ends[site])
            index = self.accounts[site].claim.round + 1
            self.accounts[site].settle(self.accounts[site].num_steps)
            self.accounts[site].complete_round(index, queue.step, *queue.end_round())
            self.model.append((index, site, self.unsaved[site]))
            self.unsaved[site] = []
            self.ask(site, None)
            self.disks.setdefault(index, {})[site] = self.state(site)

    def state(self, site):
        account = self.accounts[site]
        return account.claim.round, account.claim.step, json.loads(json.dumps(account.state()))

    def kill(self, site):
        del self.incarnations[site], self.accounts[site], self.queues[site]

    def resume(self, index, sites):
        """Begin again from a round; the sites without its checkpoint get the first one's."""
        for site in [*self.queues]:
            self.kill(site)
        self.model = [entry for entry in self.model if entry[0] <= index]
        self.disks = {number: own for number, own in self.disks.items() if number <= index}
        saved, self.members = self.disks[index], {}
        self.enter({site: saved.get(site, saved[min(saved)]) for site in sites})

    def finish(self):
        while not all(queue.is_over for queue in self.queues.values()):
            self.round()
        return Counter(place for *_, places in self.model for place in places)


def disturb(world, rng, event):
    """Apply an event; return how many of the model's places may be repeated because of it."""
    sites, planned = [*world.queues], range(len(world.batching.sizes))
    index = world.state(sites[0])[0]
    if event == "kill" and sites[1:]:
        for _ in range(rng.randrange(H)):
            world.step(sites[0])
        world.kill(sites[0])
    elif event == "empty disk or new site":
        absent = {*planned, *([7] if world.is_asynchronous else [])} - {*sites}
        world.enter({site: world.state(sites[0]) for site in sorted(absent)[:1]})
    elif event == "straggler" and sites[1:]:
        world.round(slow=rng.choice(sites))
    elif event == "coordinator away":
        for site in sites:
            world.ask(site, None)
        world.ledger = None
        world.round()
        world.ledger = DataLedger()
        world.enter({})
        return 2 * H * sum(world.batching.sizes) if world.is_asynchronous else 0
    elif event in ("rollback", "resize"):
        if event == "resize":
            sizes = tuple(rng.choice([2, 3, 4]) for _ in range(rng.randint(1, 4)))
            world.batching, world.ledger = replace(world.batching, sizes=sizes), DataLedger()
        else:
            index = rng.randint(max(1, index - 6), index)
        kept = range(len(world.batching.sizes))
        world.resume(index, kept)
        # The others' checkpoints may not know of a removed site's last round.
        return sum(len(own) for at, site, own in world.model if at == index and site not in kept)
    return 0


@pytest.mark.extended
@pytest.mark.parametrize("is_asynchronous", [False, True])
def test_no_example_is_skipped_and_only_lost_ones_are_repeated(is_asynchronous):
    events = [
        "kill",
        "empty disk or new site",
        "straggler",
        "coordinator away",
        "rollback",
        "resize",
    ]
    for seed in range(by_tier(40)):
        rng = random.Random(seed)
        sizes = tuple(rng.choice([2, 3, 4]) for _ in range(rng.randint(2, 4)))
        world = World(Batching(rng.randint(150, 300), sizes), is_asynchronous=is_asynchronous)
        allowed = 0
        for event in rng.choices(events, k=10):
            world.round()
            if max(queue.step for queue in world.queues.values()) + 3 * H > world.last_step:
                break
            allowed += disturb(world, rng, event)
            if 0 < len(Ranges(world.accounts[min(world.accounts)].claim.division.rest)) < 8:
                allowed += 3  # too few for a batch at each site
        counts = world.finish()
        assert sorted(counts) == list(range(EPOCHS * world.batching.examples)), seed
        assert counts.total() - len(counts) <= allowed, seed


@pytest.mark.extended
@pytest.mark.parametrize(("keeps_steps", "ahead"), [(False, 0), (False, 1), (True, 0), (True, 1)])
def test_any_sites_come_and_go_and_the_run_keeps_its_examples_and_rounds(keeps_steps, ahead):
    events = ["join", "join", "kill", "kill", "straggler", "coordinator away", "outage"]
    for seed in range(by_tier(25)):
        rng = random.Random(seed)
        sizes = tuple(rng.choice([12, 16]) for _ in range(rng.randint(1, 3)))
        examples = sum(sizes) * rng.randint(20, 30) + rng.randint(8, 11)
        world, allowed = World(Batching(examples, sizes), keeps_steps=keeps_steps, ahead=ahead), 0
        for event in rng.choices(events, k=14):
            world.round()
            state = world.state(min(world.queues))
            if state[1] + 2 * H > world.last_step:
                break
            allowed += ahead * 16 * len(world.queues)  # drawn for other members
            if event == "join":
                world.enter(dict.fromkeys({*rng.sample(range(6), 2)} - {*world.queues}, state))
            elif event == "outage":  # or a rollback, after which any sites return
                index, back = rng.randint(max(1, state[0] - 4), state[0]), rng.sample(range(6), 3)
                world.ledger = DataLedger()
                world.resume(index, back)
                lost = [
                    own for at, site, own in world.model if site not in back and at >= index - 1
                ]
                allowed += sum(map(len, lost))
            else:
                disturb(world, rng, event)
        counts = world.finish()
        assert sorted(counts) == list(range(EPOCHS * examples)), seed
        assert counts.total() - len(counts) <= allowed, seed
        assert world.model[-1][0] == -(-world.last_step // H), seed


@pytest.mark.parametrize(("keeps_steps", "steps"), [(False, [0, H - 1]), (True, [*range(H)])])
@pytest.mark.parametrize("members", [range(5), range(2, 7)])
def test_newcomers_get_equal_shares_without_a_coordinator(keeps_steps, steps, members):
    world = World(Batching(400, (4, 4)), keeps_steps=keeps_steps)
    world.round()
    world.enter({site: world.state(0) for site in members if site > 1})
    for site in {0, 1} - {*members}:
        world.kill(site)
    world.ledger = None
    assert world.finish() == Counter(range(EPOCHS * 400))
    assert {len(places) for index, _, places in world.model if index > 1} == {8}
    assert all(own == steps for (index, _), own in world.steps.items() if index)


def test_the_share_of_a_newcomer_that_is_lost_in_the_last_round_is_trained():
    world = World(Batching(90, (4, 4)))
    world.enter({site: world.state(0) for site in (2, 3)})
    while world.queues[0].step + H < world.last_step:
        world.round()
    world.step(2)
    world.kill(2)
    assert set(world.finish()) == set(range(EPOCHS * 90))


def test_without_failures_the_order_needs_no_coordinator_and_survives_a_stop():
    whole, alone, stopped = (World(Batching(101, (4, 2, 4))) for _ in range(3))
    alone.ledger = None
    for _ in range(4):
        stopped.round()
    stopped.resume(3, range(3))
    assert whole.finish() == alone.finish() == stopped.finish()
    assert whole.model == alone.model == stopped.model
    assert [len(places) for *_, places in whole.model[:3]] == [4 * H, 2 * H, 4 * H]


def test_the_others_share_a_lost_sites_work_within_the_same_rounds():
    world = World(Batching(600, (4, 4, 4)))
    world.kill(1)
    world.finish()
    assert world.model[-1][0] == EPOCHS * 50 // H
    assert {len(places) for *_, places in world.model} == {28, 32}  # 15 batches for two


def test_a_fast_asynchronous_site_does_more():
    world = World(Batching(600, (4, 4)), is_asynchronous=True)
    for _ in range(30):
        world.round(slow=1)
    fast, slow = (sum(len(own) for _, at, own in world.model if at == site) for site in (0, 1))
    assert fast > 2 * slow
    assert world.queues[0].step == pytest.approx((fast + slow) / 8, abs=2 * H)


@pytest.mark.parametrize("slowdown", [1, 100])
def test_an_asynchronous_site_gets_each_short_epoch(slowdown):
    world = World(Batching(examples=12, sizes=(1, 1, 1)), is_asynchronous=True)
    for site, queue in world.queues.items():
        settings = replace(queue.settings, inner_steps=30)
        world.queues[site] = AsynchronousQueue(settings, partial(world.ask, site))
        world.queues[site].prepare()
    epochs = set()
    for tick in range(1, 1000):
        world.step(0)
        world.step(1)
        if tick % slowdown == 0 and not world.queues[2].is_over:
            epochs.add(world.queues[2].peek(0).epoch)
            world.step(2)
    assert sorted(epochs) == [0, 1, 2]
    assert sorted(place for own in world.unsaved.values() for place in own) == list(range(36))


def test_a_rollback_can_skip_the_data_of_the_abandoned_rounds():
    world = World(Batching(400, (4, 4)))
    for _ in range(5):
        world.round()
    abandoned = {place for index, _, places in world.model if index > 2 for place in places}
    world.skipped_steps = 3 * H
    world.resume(2, range(2))
    assert set(range(EPOCHS * 400)) - set(world.finish()) == abandoned


@pytest.mark.parametrize("is_asynchronous", [False, True])
def test_drop_last_leaves_out_only_an_incomplete_step(is_asynchronous):
    world = World(Batching(103, (4, 4), drops_last=True), is_asynchronous=is_asynchronous)
    world.round()
    world.kill(0)
    assert Counter(place // 103 for place in world.finish().elements()) == {0: 96, 1: 96, 2: 96}


@pytest.mark.parametrize("is_asynchronous", [False, True])
def test_nothing_grows_with_a_billion_examples(is_asynchronous):
    world = World(Batching(10**9, (4, 4, 4)), is_asynchronous=is_asynchronous)
    for index in range(40):
        world.round()
        disturb(world, random.Random(index), ["kill", "empty disk or new site"][index % 2])
    assert max(len(str(world.state(site))) for site in world.queues) < 600
    assert len(str(vars(world.ledger))) < 8000  # the first and the newest claim of each site
    assert len({shuffled(place, 10**9, 0) // 10**8 for place in range(200)}) == 10


@pytest.mark.parametrize("examples", [1, 2, 17, 64, 101])
def test_each_epoch_is_a_permutation(examples):
    places = range(examples, 2 * examples)
    order = [shuffled(place, examples, 3) for place in places]
    assert sorted(order) == list(range(examples))
    if examples > 2:
        assert order != [shuffled(place, examples, 4) for place in places]
        assert order != [shuffled(place + examples, examples, 3) for place in places]
    of_ddp = [index for shard in range(3) for index in range(shard, examples, 3)]
    assert [strided(place, examples, 3) for place in places] == of_ddp


@pytest.mark.parametrize("examples", [1, 23, 24, 31])
def test_blocks_of_an_unshuffled_epoch_are_a_permutation(examples):
    order = [strided(place, examples, 3, 4) for place in range(examples)]
    assert sorted(order) == list(range(examples))
    assert examples < 24 or order[:8] == [0, 1, 2, 3, 12, 13, 14, 15]


def test_a_cursor_counts_on_and_a_resized_stream_shares_what_was_read():
    done = Ranges.between(0, 500)
    for cursor, count in [(Cursor(0, 2, 1), 60), (Cursor(1, 2, 1), 40), (Cursor(0, 2, 1), 20)]:
        done |= cursor.advanced(done, count)
    assert [Cursor(site, 2, 1).position(done) for site in (0, 1)] == [80, 40]
    assert not Cursor(1, 2, 1).is_estimated(done) and Cursor(0).position(done) == 0
    assert Cursor(3, 4, 1).position(done) == 30 and Cursor(3, 4, 1).is_estimated(done)


def test_an_absent_sites_shard_is_missed():
    world = World(Batching(600, (4, 2)))
    account = world.accounts[0]
    world.kill(1)
    world.ledger = None
    world.round()
    assert account.missed([1]) == 2 * H


@pytest.mark.parametrize(("is_spread", "lost"), [(True, 0), (False, 2 * H)])
def test_a_round_that_reached_only_partners_is_granted_again_if_its_site_is_lost(is_spread, lost):
    world = World(Batching(600, (4, 2)))
    for account in world.accounts.values():
        account.complete_round = partial(account.complete_round, is_spread=is_spread)
    world.round()
    world.round()
    assert len(Ranges.of(world.accounts[1].state()["done"]) - Ranges.between(0, 400)) == 4 * H
    both, alone = (Sites(dict.fromkeys(on, 1), on, on, lambda _: (0, 1)) for on in ((0, 1), (0,)))
    ledger = DataLedger()
    ledger.answer(1, world.accounts[1].claim, both)
    assert ledger.answer(0, world.accounts[0].claim, both).overdue == 0
    assert ledger.answer(0, world.accounts[0].claim, alone).overdue == lost


def test_ranges_behave_as_sets():
    rng = random.Random(0)
    for _ in range(300):
        a, b = (set(rng.sample(range(20), rng.randrange(20))) for _ in range(2))
        left, right = (Ranges.of((n, n + 1) for n in own) for own in (a, b))
        assert (list(left - right), list(left | right)) == (sorted(a - b), sorted(a | b))
        assert list(left.part(2, 7)) == sorted(a)[2:7]
