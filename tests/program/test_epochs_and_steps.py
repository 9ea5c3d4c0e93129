"""`run.prepare`, `run.epochs` and `run.steps`, with sites in threads."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import gossamer as gm
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.tiers import scheduled

H = 5
METHODS = [
    gm.DiLoCo(inner_steps=H),
    gm.FactoredGossip(inner_steps=H),
    gm.GASLoC(inner_steps=H),
    gm.DecoupledDiLoCo(inner_steps=H),
]


def rate_at(step):
    return 0.01 * (1 - step / 100)


class Program:
    """A user's program, which notes (epoch, the run's step, rate, examples) of each step."""

    def __init__(self, address, worker, folder=None):
        self.model = nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, rate_at)
        self.run = gm.join(
            address, model=self.model, optimizer=self.optimizer, scheduler=self.scheduler,
            worker=worker, folder=folder,
        )  # fmt: skip
        self.notes = []

    def step(self, batch, epoch=0):
        rate = self.optimizer.param_groups[0]["lr"]
        self.notes.append((epoch, self.run.steps_completed, rate, batch.tolist()))
        self.optimizer.zero_grad()
        loss = (self.model(batch[:, None] / 100) - 1).square().mean()
        loss.backward()
        self.optimizer.step()
        self.scheduler.step()
        self.run.step(loss)

    def seen(self):
        return Counter(example for *_, batch in self.notes for example in batch)


def together(folder, method, rounds, loop, workers=2):
    def site(worker):
        program = Program(address, worker)
        try:
            loop(program, program.run)
        finally:
            program.run.finish(MemoryError())
        return program

    with (
        coordinator_and_syncers(folder, method, workers=workers, rounds=rounds) as address,
        ThreadPoolExecutor(workers) as threads,
    ):
        return list(threads.map(site, range(workers), timeout=PATIENCE_S))


@pytest.mark.standard
@pytest.mark.parametrize(
    "method", [*METHODS[::3], *scheduled(*METHODS[1:3])], ids=lambda method: method.name
)
def test_an_epoch_is_one_pass_of_all_sites_and_the_last_round_is_short(tmp_path, method):
    def loop(program, run):
        loader = run.prepare(DataLoader(range(105), batch_size=4, shuffle=True))
        assert len(loader) == 14 and len(next(iter(loader))) == 4
        for epoch in run.epochs(2):
            for batch in loader:
                program.step(batch, epoch)

    a, b = together(tmp_path, method, None, loop)
    for epoch in range(2):
        batches = [batch for at, *_, batch in a.notes + b.notes if at == epoch]
        assert sorted(n for batch in batches for n in batch) == list(range(105))
    assert torch.equal(a.model.weight, b.model.weight)
    assert all(rate == pytest.approx(rate_at(step)) for _, step, rate, _ in a.notes + b.notes)
    assert a.run.summary["samples"] + b.run.summary["samples"] == 210


@pytest.mark.extended
@pytest.mark.parametrize(
    "method", [*METHODS[:2], *scheduled(METHODS[2])], ids=lambda method: method.name
)
def test_a_lost_sites_examples_are_trained_by_the_other_at_the_runs_rates(tmp_path, method):
    def loop(program, run):
        loader = run.prepare(DataLoader(range(120), batch_size=4, shuffle=True))
        for epoch in run.epochs(2):
            for batch in loader:
                if run.worker == 1 and len(program.notes) == H + 2:
                    run.finish(MemoryError())
                    return
                program.step(batch, epoch)

    a, b = together(tmp_path, method, 6, loop)
    del b.notes[H:]  # lost with the site
    seen = a.seen() + b.seen()
    assert len(seen) == 120 and min(seen.values()) == 2 and seen.total() <= 240 + 4 * H
    assert all(rate == pytest.approx(rate_at(step)) for _, step, rate, _ in a.notes)
    assert sorted({step for _, step, *_ in a.notes}) == list(range(30))


@pytest.mark.extended
@pytest.mark.parametrize("method", METHODS[::3], ids=lambda method: method.name)
def test_steps_are_for_each_planned_site(tmp_path, method):
    def loop(program, run):
        for step in run.steps(28):
            program.step(torch.tensor([step + run.worker]))

    a, b = together(tmp_path, method, 6, loop)
    assert len(a.notes) + len(b.notes) == 56
    assert a.notes[-1][1] == b.notes[-1][1] == 27


def test_a_loop_may_accumulate_look_ahead_and_leave_batches_out(tmp_path):
    def loop(program, run):
        loader = run.prepare(DataLoader(range(50), batch_size=2))
        for epoch in run.epochs(2, accumulate=3):
            batches = iter(loader)
            ahead = next(batches)
            while ahead is not None:
                group = torch.cat([ahead, next(batches), next(batches)])
                ahead = next(batches, None)
                if 30 not in group:
                    program.step(group, epoch)

    (alone,) = together(tmp_path, METHODS[0], 4, loop, workers=1)
    assert [n for *_, batch in alone.notes for n in batch] == [*range(30), *range(36, 50)] * 2


def test_accumulation_that_was_not_declared_is_refused(tmp_path):
    def loop(program, run):
        loader = run.prepare(DataLoader(range(50), batch_size=2))
        with pytest.raises(gm.ConfigError, match="accumulate=4"):
            for _ in run.epochs(1):
                for number, batch in enumerate(loader, 1):
                    if number % 4 == 0:
                        program.step(batch)

    together(tmp_path, METHODS[0], 5, loop, workers=1)
