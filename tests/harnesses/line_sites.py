"""Sites in threads, whose programs fit a line."""

from concurrent.futures import ThreadPoolExecutor

import torch
from safetensors.torch import load_file
from torch import nn

import gossamer as gm
from harnesses.joining import PATIENCE_S, coordinator_and_syncers


class Site:
    """A program that fits a line."""

    def __init__(self, address, worker, folder=None):
        self.model = nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.run = gm.join(
            address, model=self.model, optimizer=self.optimizer, worker=worker, folder=folder
        )
        self.num_steps = 0

    def loss(self):
        self.optimizer.zero_grad()
        loss = (self.model(torch.ones(1) + self.run.worker) - 5).square().sum()
        loss.backward()
        return loss

    def step(self):
        self.num_steps += 1
        is_by_closure = self.run.method.makes_own_steps
        self.run.step(self.loss if is_by_closure else self.optimizer.step(self.loss), num_samples=1)


def together(folder, method, rounds, loop, workers=2):
    def work(worker):
        site = Site(address, worker, folder)
        try:
            loop(site, site.run)
        finally:
            site.run.finish(MemoryError())
        return site

    with (
        coordinator_and_syncers(folder, method, workers=workers, rounds=rounds) as address,
        ThreadPoolExecutor(workers) as threads,
    ):
        return list(threads.map(work, range(workers), timeout=PATIENCE_S))


def assert_one_saved_model(folder, sites):
    saved = [load_file(path)["weight"] for path in folder.glob("worker-*/model/*.safetensors")]
    assert len(saved) == len(sites)
    assert all(torch.equal(weight, site.model.weight) for weight in saved for site in sites)
