"""The habits of existing training programs: own counters, a last save, work between epochs."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import gossamer as gm
from harnesses.joining import PATIENCE_S, coordinator

pytestmark = pytest.mark.extended

METHOD = gm.FactoredGossip(inner_steps=5)


def at_two_sites(folder, program, rounds=None, **options):
    """Return what a function of the run, its model and a training step returns at each site."""

    def site(worker):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        run = gm.join(address, model=model, optimizer=optimizer, worker=worker, folder=folder)

        def train():
            optimizer.zero_grad()
            (loss := (model(torch.ones(1)) - 5 - worker).square().sum()).backward()
            optimizer.step()
            run.step(loss)

        try:
            return program(run, model, train)
        finally:
            run.finish(MemoryError())

    with (
        coordinator(folder, METHOD, workers=2, rounds=rounds, linger_s=0, **options) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        return list(threads.map(site, range(2), timeout=PATIENCE_S))


@pytest.mark.filterwarnings("error:the run is over")
def test_a_save_at_the_last_number_has_the_final_model(tmp_path):
    def program(run, model, train):
        saved = {}
        for step in run.steps(12, inclusive=True):
            saved[step] = model.weight.item()
            train()
            if step + 1 > 12:
                break
        assert list(saved) == list(range(13)) and saved[12] == model.weight.item()
        return saved

    a, b = at_two_sites(tmp_path, program)
    assert a[11] != b[11] and a[12] == b[12]


def test_a_generator_is_divided_by_skipping_to_the_runs_step(tmp_path):
    def program(run, model, train):
        steps = run.steps(12)
        first = run.steps_completed * run.num_workers + run.worker
        batches = itertools.islice(itertools.count(), first, None, run.num_workers)
        return [train() or next(batches) for _ in steps]

    seen = at_two_sites(tmp_path, program, rounds=1) + at_two_sites(tmp_path, program, rounds=3)
    assert sorted(itertools.chain(*seen)) == list(range(24))


def test_batch_numbers_follow_the_run_through_a_resume_and_a_lost_site(tmp_path):
    def program(run, model, train):
        loader, numbers = run.prepare(DataLoader(range(48))), []
        epochs = run.epochs(2, accumulate=2)
        for epoch in epochs:
            if (run.worker, epoch) == (1, 1):
                run.finish(MemoryError())
                break
            for number, _ in run.enumerate(loader):
                numbers.append(epoch * len(loader) + number)
                assert number < len(loader) and numbers[-1] // 2 == run.steps_completed
                if number % 2:
                    train()
        return numbers

    assert at_two_sites(tmp_path, program, rounds=1) == [list(range(10))] * 2
    a, b = at_two_sites(tmp_path, program, rounds=5)
    assert b == list(range(10, 24))
    assert set(a) == set(range(10, 48)) and len(a) >= 38 + 24


@pytest.mark.parametrize("last_batch", ["trained", "left out", "breaks"])
def test_only_work_between_epochs_is_announced(tmp_path, last_batch):
    def program(run, model, train):
        loader, is_busy = run.prepare(DataLoader(range(4))), []
        for _ in run.epochs(3):
            works = run._process.progress.busy_works
            is_busy.append(bool(works))
            for number, _ in enumerate(loader):
                is_busy.append(bool(works))
                if not number or last_batch != "left out":
                    train()
                if number and last_batch == "breaks":
                    break
            is_busy.append(bool(works))
        return is_busy[3:8]

    assert at_two_sites(tmp_path, program) == [[True, True, False, False, True]] * 2


def test_the_others_wait_for_a_validation_that_outlasts_the_deadline(tmp_path):
    def program(run, model, train):
        loader = run.prepare(DataLoader(range(14)))
        for epoch in run.epochs(2):
            for _ in loader:
                train()
            time.sleep(10 if (run.worker, epoch) == (1, 0) else 0)
        return run.summary["samples"], model.weight.item()

    a, b = at_two_sites(tmp_path, program, deadline_s=4.0)
    assert a == b and a[0] == 14
