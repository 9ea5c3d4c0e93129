"""Restarted and resized programs have the rates and random numbers of uninterrupted ones."""

import json
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import pairwise

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.errors import TooLate
from gossamer.program.schedule.schedule_pacing import PacedSchedule
from gossamer.program.state.optimizer import UserOptimizer, UserSchedule
from gossamer.program.state.user_state import GlobalGenerators
from harnesses.joining import PATIENCE_S, coordinator, coordinator_and_syncers
from harnesses.tiers import scheduled

METHOD = gm.LocalSGD(inner_steps=3)
EPOCH, EPOCHS = 6, 4
KINDS = ["before", "after", "epoch", "timed steps", "timed epochs"]


class Timed:
    """A scheduler with the interface of timm's."""

    param_group_field = "lr"

    def __init__(self, optimizer, t_in_epochs):
        self.optimizer, self.t_in_epochs = optimizer, t_in_epochs

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

    def step(self, time):
        self.optimizer.param_groups[0]["lr"] = 0.01 / (1 + time)

    step_update = step


class Program:
    """A loop's parts; `kind` says which scheduler it has, and where it steps it."""

    def __init__(self, kind, steps=EPOCH * EPOCHS):
        self.kind, self.model, self.rates = kind, nn.Linear(1, 1), []
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        if kind.startswith("timed"):
            self.scheduler = Timed(self.optimizer, kind == "timed epochs")
        elif kind == "epoch":
            self.scheduler = lr.ExponentialLR(self.optimizer, 0.5)
        else:
            self.scheduler = lr.OneCycleLR(self.optimizer, 0.01, steps, cycle_momentum=False)

    def closure(self):
        self.optimizer.zero_grad()
        loss = (self.model(torch.rand(1) + random.random() * np.random.rand()) - 1).square().sum()
        loss.backward()
        return loss

    def step(self, number, run_step, has_closure=False):
        loss = self.closure if has_closure else self.optimizer.step(self.closure)
        self.rates.append((number, self.optimizer.param_groups[0]["lr"]))
        if self.kind == "before":
            self.scheduler.step()
        run_step(loss)
        if self.kind == "after":
            self.scheduler.step()
        if self.kind == "timed steps":
            self.scheduler.step_update(len(self.rates))  # which a restart begins again

    def end_epoch(self, epoch):
        if "epoch" in self.kind:
            self.scheduler.step(*[epoch + 1][: self.kind != "epoch"])

    def join(self, address, **options):
        run = gm.join(address, model=self.model, optimizer=self.optimizer, **options)
        run.use(scheduler=self.scheduler)
        return run

    def train(self, run, crash_at=None, examples=EPOCH):
        loader = run.prepare(DataLoader(range(examples)))
        try:
            for epoch in run.epochs(EPOCHS):
                for _ in loader:
                    if run.steps_completed == crash_at:
                        run.finish(MemoryError())
                        return self
                    self.step(run.steps_completed, run.step, run.method.makes_own_steps)
                torch.rand(1)  # as a loader for validation does
                self.end_epoch(epoch)
        finally:
            run.finish(MemoryError())
        return self

    def check(self, first=0):
        """Compare the rates from a step on with those of a plain loop."""
        plain = Program(self.kind)
        for epoch in range(EPOCHS):
            for _ in range(EPOCH):
                plain.step(0, id)
            plain.end_epoch(epoch)
        steps, rates = zip(*(pair for pair in self.rates if pair[0] >= first), strict=True)
        assert rates == pytest.approx([plain.rates[step][1] for step in steps]), steps


def seed_all(seed=0):
    for seed_one in (torch.manual_seed, np.random.seed, random.seed):
        seed_one(seed)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("back_to", [0, 3, 6, 12])
def test_a_running_loop_follows_repeats_skips_and_a_rollback(kind, back_to):
    program = Program(kind)
    paced = PacedSchedule(UserSchedule([program.scheduler], UserOptimizer(program.optimizer)))
    saved = {0: json.dumps(paced.state())}
    steps = [0, 0, 1, 2, 2, 2, *range(3, 15), *range(back_to, back_to + 3), 19, 20, 23, 23, 23, 24]

    def run_step(_):
        paced.after_step()
        if after < step:
            paced.load(json.loads(saved[after]), after, after)
            paced.catch_up(after // EPOCH)
        paced.move_to(after)
        saved[after] = saved.get(after) or json.dumps(paced.state())

    paced.begin_epoch(0)
    for step, after in pairwise(steps):
        paced.before_step()
        program.step(step, run_step)
        if after // EPOCH != step // EPOCH or step == 19:  # at 19 the loop leaves its epoch early
            program.end_epoch(step // EPOCH)
            paced.begin_epoch(after // EPOCH)
    program.check()


def test_sites_and_restarts_draw_apart_and_equal_ranks_stay_equal():
    def draws(seed, worker, restart=None):
        seed_all(seed)
        with closing(GlobalGenerators(torch.device("cpu"))) as generators:
            if restart is not None:
                generators.restart(worker, restart)
            generators.begin_stream(worker, 0)
            return torch.rand(1).item(), np.random.rand(), random.random()

    assert draws(0, 1, 5) == draws(0, 1, 5)
    assert len({*draws(0, 0), *draws(0, 1), *draws(1, 1), *draws(0, 1, 5), *draws(0, 1, 9)}) == 15


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "method"),
    [
        ("before", METHOD),
        ("timed epochs", METHOD),
        ("after", gm.LocalMixVR(inner_steps=7)),
        *scheduled(("after", METHOD), ("epoch", METHOD), ("timed steps", METHOD)),
    ],
)
def test_restarts_end_with_the_bits_of_an_uninterrupted_run(kind, method, tmp_path, notices):
    def weights(folder, crashes):
        with coordinator(folder, method, workers=1, rounds=None, linger_s=0.0) as address:
            for crash_at in (*crashes, None):
                seed_all()
                program = Program(kind)
                program.train(program.join(address, folder=folder), crash_at).check()
        assert program.rates[-1][0] == EPOCH * EPOCHS - 1
        return program.model.weight

    assert weights(tmp_path / "a", (7, 10, 19)).equal(weights(tmp_path / "b", ()))
    assert not [text for text in notices.problems if "schedule" in text]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "crash_at", "ends_epoch_again", "right_from"),
    [
        ("after", 10, False, 0),
        ("epoch", 13, False, 0),
        ("epoch", 13, True, 0),
        ("epoch", 7, False, 18),
    ],
)
def test_a_loop_that_counts_its_epochs_itself(
    kind, crash_at, ends_epoch_again, right_from, tmp_path
):
    drawn = {}
    with coordinator(tmp_path, METHOD, workers=1, rounds=8, linger_s=0.0) as address:
        for stop in (crash_at, None):
            seed_all()
            program = Program(kind)
            with suppress(MemoryError), program.join(address, folder=tmp_path) as run:
                for epoch in range(max(0, run.steps_completed - ends_epoch_again) // EPOCH, EPOCHS):
                    for step in range(run.steps_completed, (epoch + 1) * EPOCH):
                        if step == stop:
                            raise MemoryError
                        drawn[step] = np.random.rand()
                        program.step(step, run.step)
                    program.end_epoch(epoch)
    program.check(right_from)
    assert list(drawn.values()) == list(np.random.RandomState(0).rand(48)[::2])


def together(site, workers):
    with ThreadPoolExecutor(workers) as threads:
        return list(threads.map(site, range(workers), timeout=PATIENCE_S))


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["epoch", *scheduled("before", "after")])
def test_after_a_resize_all_sites_are_at_the_step_of_the_new_schedule(kind, tmp_path):
    def site(worker):
        program = Program(kind, 2 * EPOCH * EPOCHS // workers)
        run = program.join(address, folder=tmp_path, worker=worker)
        with suppress(TooLate):  # the new site, on a busy machine
            program.train(run, 31 if workers == 1 else None, 2 * EPOCH)
        return program

    for workers in (1, 2):
        with coordinator(tmp_path, METHOD, workers=workers, rounds=None, linger_s=0.2) as address:
            programs = together(site, workers)
    assert programs[0].rates[0][0] == 15
    for program in (own for own in programs if own.rates):
        program.check()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "method", "crash_at"),
    [
        ("before", METHOD, 7),
        ("after", gm.DecoupledDiLoCo(inner_steps=3), None),
        *scheduled(("after", gm.LocalMixVR(inner_steps=5), 7)),
    ],
)
def test_sites_with_unequal_work_have_equal_rates(kind, method, crash_at, tmp_path, notices):
    def site(worker):
        program = Program(kind)
        run = program.join(address, worker=worker)
        return program.train(run, crash_at if worker else None, 2 * EPOCH)

    with coordinator_and_syncers(tmp_path, method, workers=2, rounds=None) as address:
        programs = together(site, 2)
    assert sum(len(program.rates) for program in programs) >= 2 * EPOCH * EPOCHS
    for program in programs:
        program.check()
    assert not [text for text in notices.problems if "schedule" in text]


@pytest.mark.extended
def test_the_coordinator_names_rates_that_come_apart(tmp_path, notices):
    def site(worker):
        program = Program("epoch")
        program.scheduler.gamma = (0.5, 0.4)[worker]
        program.train(program.join(address, worker=worker), examples=2 * EPOCH)

    with coordinator(tmp_path, METHOD, workers=2, rounds=None, linger_s=0.2) as address:
        together(site, 2)
    (text,) = {text for text in notices.texts("advice") if "learning rate" in text}
    assert "at step 6 " in text and "0.005" in text and "0.004" in text


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["before", "epoch"])
def test_a_scheduler_that_was_not_passed_goes_on_after_a_restart(kind, tmp_path, notices):
    with coordinator(tmp_path, METHOD, workers=1, rounds=None, linger_s=0.0) as address:
        for crash_at in (7, None):
            own = Program(kind)
            run = gm.join(address, model=own.model, optimizer=own.optimizer, folder=tmp_path)
            own.train(run, crash_at).check()
    assert own.rates[0][0] == 6 and "learning_rate_jumps" not in notices.codes


@pytest.mark.extended
def test_a_rate_that_the_loop_begins_again_is_named_after_a_restart(tmp_path, notices):
    with coordinator(tmp_path, METHOD, workers=1, rounds=None, linger_s=0.0) as address:
        for crash_at in (7, None):
            assert "learning_rate_jumps" not in notices.codes
            own = Program("timed steps")
            run = gm.join(address, model=own.model, optimizer=own.optimizer, folder=tmp_path)
            own.train(run, crash_at)
    assert "rate of 0.01," in notices.texts("learning_rate_jumps")[0]


SAME_SEED = """
import os, sys, time, torch, gossamer as gm
address, worker, steps = sys.argv[1], *map(int, sys.argv[2:])
torch.manual_seed(0)
run = gm.join(address, model=torch.nn.Linear(1, 1), worker=worker)
for done, step in enumerate(run.steps(10**6), 1):
    print(torch.randint(1 << 60, ()).item(), flush=True)
    if done == steps:
        os._exit(0)
    time.sleep(0.1)
    run.step()
"""


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_no_batch_comes_twice_with_one_seed_for_all_sites_and_a_restart(tmp_path):
    with coordinator(tmp_path, METHOD, workers=2, rounds=None, linger_s=0.0) as address:
        command = [sys.executable, "-c", SAME_SEED, address]
        with subprocess.Popen([*command, "0", "0"], stdout=subprocess.PIPE) as donor:
            try:
                drawn = b"".join(subprocess.check_output([*command, "1", "7"]) for _ in range(2))
            finally:
                donor.kill()
            batches = (drawn + donor.communicate()[0]).split()
    assert len(set(batches)) == len(batches) > 21


@pytest.mark.scheduled
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # PyTorch's own, while it compiles
def test_a_compiled_optimizer_keeps_its_rates(tmp_path):
    with coordinator(tmp_path, METHOD, workers=1, rounds=None, linger_s=0.0) as address:
        for crash_at in (7, None):
            program = Program("epoch")
            program.closure()
            program.closure = None  # the first gradient serves for all steps
            program.optimizer.step = torch.compile(program.optimizer.step, backend="eager")
            program.train(program.join(address, folder=tmp_path), crash_at).check()


def test_a_batch_drawn_ahead_of_the_loop_has_the_site_s_own_seed(tmp_path):
    with coordinator(tmp_path, METHOD, workers=1, rounds=None, linger_s=0.0) as address:
        model = torch.nn.Linear(1, 1)
        run = gm.join(address, model=model, optimizer=torch.optim.SGD(model.parameters()))
        seed_all()
        drawn = [torch.rand(1).item()]  # what every site would draw
        seed_all()
        steps = run.steps(2)
        drawn.append(torch.rand(1).item())
        for _ in steps:
            drawn.append(torch.rand(1).item())
            run.step(1.0)
    assert len(set(drawn)) == 4
