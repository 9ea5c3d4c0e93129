"""A site has the learning rate of the program alone, at each share of the data.

Seeded programs combine a scheduler with a way to step it. One site runs each with the product's
queue of steps and its `LoopRates`; the other sites show in the data that this site is granted.
"""

import json
import random
from contextlib import suppress
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch
from torch.optim import lr_scheduler as lr

from gossamer.program.ranks.commands import WorkerState
from gossamer.program.ranks.site import ALONE
from gossamer.program.schedule.loop_rates import LoopRates
from gossamer.program.schedule.program_schedules import ProgramSchedules
from gossamer.program.state.optimizer import UserOptimizer
from gossamer.program.zero.optimizer import ZeroSchedule
from gossamer.runtime.order.division import Batching, Division
from gossamer.runtime.order.messages import Grant
from gossamer.runtime.order.queue import SLACK_LEAST, AsynchronousQueue, QueueSettings, StepQueue
from harnesses import schedule_kinds as kinds
from harnesses.tiers import by_tier

pytestmark = pytest.mark.filterwarnings("ignore")  # of the order of calls, and of `step(epoch)`

CASES = 400  # in the full tier
EPOCHS, INNER_STEPS, PERIOD = 4, 4, 5
BY_EPOCHS = ("epoch's end", "epoch's start", "epoch's last step", "told the epoch", "metric")
PHASES = ("phases by epoch", "phases by progress", "phases by count")
WAYS = (
    *("step", "before the optimizer", "batch", "every fifth step", "wrapper", "steps, then epochs"),
    *("told the step", "told a share of the epoch", "timm", *BY_EPOCHS, *PHASES),
)


@dataclass(frozen=True)
class Case:
    """A program, and what happens to its site."""

    way: str
    kind: str
    is_late: bool  # the scheduler is stepped after `run.step`
    steps: int  # of an epoch alone
    sites: int
    others: float | None  # the other sites' speed in an asynchronous run
    away: range  # the steps of a synchronous run in which this site does another's work too
    restart: int | None  # the run's step


def makers_for(way):
    special = {"metric": kinds.BY_METRIC, "timm": {"LikeTimm": kinds.LikeTimm}}
    return kinds.TOLD if way.startswith("told") else special.get(way) or kinds.counting()


def case_of(seed):
    draw, way = random.Random(seed), WAYS[seed % len(WAYS)]
    names, sites, steps = list(makers_for(way)), draw.randint(1, 3), draw.choice([36, 41, 48])
    epoch_steps = -(-steps // sites)
    rounds = range(INNER_STEPS, EPOCHS * epoch_steps - INNER_STEPS, INNER_STEPS)
    away = range(*sorted(draw.sample(rounds, 2))) if sites > 1 and draw.random() < 0.5 else range(0)
    others = draw.choice([None, None, 0.4, 1.0, 2.0])
    # A restart at an epoch's end misses that epoch's metric, as the manual says.
    restart = draw.choice(rounds) if draw.random() < 0.5 and way != "metric" else None
    name = names[(seed // len(WAYS) + 7 * (seed % len(WAYS))) % len(names)]
    return Case(way, name, draw.random() < 0.5, steps, sites, others, away, restart)


class NoTraining(torch.optim.Optimizer):
    def __init__(self):
        super().__init__([torch.zeros(1)], {"lr": kinds.PEAK, "betas": (0.9, 0.99)})

    def step(self):
        return self.param_groups[0]["lr"]


class Program:
    """A training loop, which is the same alone and at a site."""

    def __init__(self, case):
        self.case, self.optimizer, self.done = case, NoTraining(), 0
        way, steps = case.way, EPOCHS * case.steps
        self.accumulate = 3 if way == "batch" else 1
        lengths = dict.fromkeys((*BY_EPOCHS, "told a share of the epoch"), EPOCHS)
        lengths |= {"every fifth step": steps // PERIOD + 1, "wrapper": 2 * steps}
        lengths |= {"phases by epoch": steps // 2, "steps, then epochs": 3 * case.steps}
        lengths |= {"epoch's start": EPOCHS + 1, "before the optimizer": steps + 1}
        length = lengths.get(way, steps * self.accumulate)
        self.schedulers = [makers_for(way)[case.kind](self.optimizer, length)]
        if way == "wrapper":
            from accelerate.scheduler import AcceleratedScheduler

            self.schedulers = [AcceleratedScheduler(self.schedulers[0], [])]
        if way in PHASES:  # within an epoch, a phase can only end with one of the site's steps
            most = 9 if way == "phases by epoch" else 0.5
            warm_up = lr.LambdaLR(self.optimizer, lambda step: min(most, step / case.steps))
            self.schedulers.append(warm_up)

    def train(self, run):
        way, scheduler = self.case.way, self.schedulers[0]
        for epoch in run.epochs():
            if way == "epoch's start":
                scheduler.step()
            for index, (progress, is_last) in enumerate(run.batches(epoch)):
                for _ in range(self.accumulate - 1 + (way == "before the optimizer")):
                    scheduler.step()
                run.note(epoch, self.optimizer.step())
                self.done += 1
                if self.case.is_late:
                    run.step()
                self.step_schedulers(epoch, (index + 1) / run.epoch_steps, progress, is_last)
                if not self.case.is_late:
                    run.step()
            if way == "epoch's end" or (way == "steps, then epochs" and epoch):
                scheduler.step()
            elif way in ("told the epoch", "metric"):
                scheduler.step(epoch + 1)

    def step_schedulers(self, epoch, share, progress, is_last):
        scheduler, warm_up = self.schedulers[0], self.schedulers[-1]
        match self.case.way:
            case "step" | "batch" | "wrapper":
                scheduler.step()
            case "every fifth step" if self.done % PERIOD == 0:
                scheduler.step()
            case "epoch's last step" if is_last:
                scheduler.step()
            case "steps, then epochs" if not epoch:
                scheduler.step()
            case "told the step":
                scheduler.step(self.done)
            case "told a share of the epoch":
                scheduler.step(epoch + share)
            case "timm":
                scheduler.step_update(num_updates=self.done - 1, metric=0.5)
            case "phases by epoch" if epoch != 1:
                (scheduler if epoch else warm_up).step()
            case "phases by progress":
                (warm_up if progress < 0.35 else scheduler).step()
            case "phases by count":
                (warm_up if warm_up.last_epoch < 50 else scheduler).step()


class Alone:
    """The plain loop, without Gossamer."""

    def __init__(self, case):
        self.epoch_steps, self.rates = case.steps, []
        self.more = slack_of(case, case.steps) > 0  # an epoch, for the slack after the last step

    def epochs(self):
        return range(EPOCHS + self.more)

    def batches(self, epoch):
        steps = self.epoch_steps
        return (((epoch + n / steps) / EPOCHS, n + 1 == steps) for n in range(steps))

    def note(self, epoch, rate):
        self.rates.append(rate)

    def step(self):
        pass


class Killed(Exception):
    """Ends a site's loop, with its checkpoint."""


class Site:
    """A site's run around a program; it calls `LoopRates` as the engine does."""

    def __init__(self, program, used, step=0, state=None, granted=0):
        case = self.case = program.case
        batching = Batching(case.steps, (1,) * case.sites)
        self.used, self.epoch_steps, self.granted = used, batching.epoch_steps, granted
        self.restart, self.last = None if state else case.restart, EPOCHS * self.epoch_steps
        given = {"division": Division.of(batching), "site": 0, "size": 1, "step": step}
        settings = QueueSettings(**given, last_step=self.last, inner_steps=INNER_STEPS)
        self.queue = (AsynchronousQueue if case.others else StepQueue)(settings, self.grant)

        schedules, optimizer = ProgramSchedules(), UserOptimizer(program.optimizer)
        schedules.prepare(program.schedulers)
        loader = SimpleNamespace(batching=lambda: batching, optimizer_steps=1, shown_length=None)
        loader.accumulate = loader.program_accumulate = program.accumulate
        loader.site_batch = loader.program_batch = 1
        loader.all_sites = ()  # none has divided its batch
        schedules.note_loader(range(case.steps * program.accumulate), loader)
        self.rates = LoopRates(optimizer, ZeroSchedule(program.schedulers, optimizer), ALONE)
        self.rates.pace(*schedules.fit(EPOCHS, 2))
        plan = SimpleNamespace(batching=batching, steps=self.last, is_by_epochs=True)
        plan.is_asynchronous = bool(case.others)
        self.rates.begin(INNER_STEPS, SimpleNamespace(queue=self.queue, data_plan=plan))
        self.rates.follow(WorkerState(steps_completed=step, schedule=state), None, 0.0)
        self.queue.prepare()
        if state:
            self.rates.catch_up()

    def grant(self, request):
        case = self.case
        if not case.others:
            is_away = request.steps is None and self.queue.step in case.away
            return Grant([(0, request.until - self.queue.step)]) if is_away else Grant()
        first = self.queue.run_step = int(self.granted)
        self.granted += 2 * (1 + case.others * (case.sites - 1)) / case.sites
        return Grant([(0, 2)], first + 1) if first < self.last else Grant()

    def epochs(self):
        while not self.queue.is_over:
            self.rates.begin_epoch(epoch := self.queue.peek(0).epoch)
            yield epoch

    def batches(self, epoch):
        while not self.queue.is_over and self.queue.peek(0).epoch == epoch:
            self.queue.top_up(0)
            after = self.queue.peek(1)
            yield self.queue.step / self.last, after is None or after.epoch != epoch

    def note(self, epoch, rate):
        self.used.append((epoch, self.queue.step, rate))

    def step(self):
        self.rates.after_step()
        self.queue.advance()
        self.rates.move_to(self.queue.step)
        if self.restart and self.restart <= self.queue.step < self.last:
            state = json.loads(json.dumps(self.rates.state(0)))
            raise Killed(self.queue.step, state, self.queue.peek(0).due - 1)
        self.queue.prepare()


def slack_of(case, step):
    """Return by how many steps of the program alone a site's learning rate may be off."""
    # The site's longest step; an asynchronous one may have to catch up with the run's.
    stride = case.sites * (SLACK_LEAST + 1 if case.others and case.sites > 1 else 1)
    if case.way == "every fifth step":  # a restart begins the loop's own count again
        return stride + PERIOD * case.sites * (2 if case.restart else 1)
    if case.way in ("phases by progress", "phases by count"):
        return stride * (2 if case.restart else 1)  # which may miss a phase's first late call
    return stride if case.way.startswith("told") and step < 2 else 0  # two calls show the unit


def check(case):
    alone = Alone(case)
    with suppress(ValueError):  # of `OneCycleLR`, beyond its end
        Program(case).train(alone)
    used, program = [], Program(case)
    try:
        program.train(site := Site(program, used))
    except Killed as killed:
        program = Program(case)
        program.train(Site(program, used, *killed.args))
    assert used[-1][:2] == (EPOCHS - 1, site.last - 1), case
    for number, (epoch, step, rate) in enumerate(used):
        # An asynchronous site's batch may be of the epoch before or after that of the run's step.
        nearest = min(max(step, epoch * site.epoch_steps), (epoch + 1) * site.epoch_steps - 1)
        if not number or used[number - 1][0] != epoch:
            nearest = epoch * site.epoch_steps if case.others else nearest
        slack, windows = slack_of(case, number), []
        for epochs, steps in (divmod(each, site.epoch_steps) for each in (step, nearest)):
            at = epochs * case.steps + steps * case.sites
            windows.append(alone.rates[max(0, at - slack) : at + slack + 1])
        is_right = any(min(rates) - 1e-9 < rate < max(rates) + 1e-9 for rates in windows)
        assert is_right, (case, epoch, step, rate, windows)


@pytest.mark.extended
@pytest.mark.parametrize("way", WAYS)
def test_a_site_has_the_learning_rates_of_the_program_alone(way, monkeypatch, notices):
    two_ranks = SimpleNamespace(num_processes=2)
    monkeypatch.setattr("accelerate.scheduler.AcceleratorState", lambda: two_ranks)
    for seed in range(WAYS.index(way), by_tier(CASES), len(WAYS)):
        check(case_of(seed))
    assert not notices.problems


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("way", ["phases by count", "phases by epoch", "every fifth step"])
def test_a_phase_that_begins_within_an_epoch_is_reported(way, is_late, notices):
    program = Program(Case(way, next(iter(kinds.counting())), is_late, 36, 2, None, range(0), None))
    program.train(Site(program, []))
    assert ("schedule_phase" in notices.codes) == (way == "phases by count")


def test_the_cases_have_every_public_scheduler():
    names = {case_of(seed).kind for seed in range(CASES)}
    assert names >= {*lr.__all__, *kinds.counting(), *kinds.BY_METRIC} - {"LRScheduler"}
