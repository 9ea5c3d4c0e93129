"""Sites list one order from any sampler, and find out when their data differs."""

import itertools
import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, SubsetRandomSampler

from gossamer.cluster.coordinator.agreements import declarations
from gossamer.program.loaders.comparison import sample_of, sample_of_map, sample_of_stream
from gossamer.program.loaders.sampling import Sampling
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.runtime.membership.protocol import Declaration, Stage

IMAGES = torch.rand(40, 3, 32, 32, generator=torch.Generator().manual_seed(0))
EXAMPLES = {  # of a number, the site, and the dataset's generator, which differs between sites
    "global generators": lambda n, site, rng: IMAGES[n] * random.random() + torch.rand(1),
    "its generator": lambda n, site, rng: {"image": IMAGES[n] * rng.random(), "label": n % 3},
    "rare flip": lambda n, site, rng: (IMAGES[n].flip(2) if rng.random() < 0.1 else IMAGES[n], n),
    "paths": lambda n, site, rng: f"/home/user{site}/{n}.png",
    "rounding": lambda n, site, rng: torch.tensor([n, torch.nan]) * (1 + site * 2e-7),
    "decoders": lambda n, site, rng: (IMAGES[n] * 250 + site / 2).byte(),
    "tokens": lambda n, site, rng: {"ids": [*range(50), n], "mask": [1] * 51},
}


class Examples:
    """A site's dataset."""

    def __init__(self, kind, site, order=range(40)):
        self.kind, self.site, self.order = kind, site, order
        self.rng = np.random.default_rng(site)

    def __len__(self):
        return len(self.order)

    def __getitem__(self, index):
        return EXAMPLES[self.kind](self.order[index], self.site, self.rng)


class Streamed(Examples, IterableDataset):
    """The same as a stream."""

    def __iter__(self):
        return (self[index] for index in range(len(self)))


def difference(*samples):
    """Compare samples as the coordinator gets them."""
    sent = (Declaration(worker=0, stage=Stage.START, sample=own).sample for own in samples)
    return declarations.difference(*sent)


def sample(dataset, size=2, **options):
    user = UserLoader(DataLoader(dataset, size, **options))
    if isinstance(dataset, Streamed):
        return sample_of_stream(user)
    return sample_of_map(user, Sampling(user, 0))


@pytest.mark.extended
@pytest.mark.parametrize("make", [Examples, Streamed])
@pytest.mark.parametrize("kind", EXAMPLES)
def test_another_order_is_found_but_no_augmentation_machine_or_batch_size(kind, make):
    first = sample(make(kind, 0))
    before = torch.manual_seed(1).get_state()
    assert difference(first, sample(make(kind, 1), 3)) is None
    assert "Sort lists" in difference(first, sample(make(kind, 1, range(39, -1, -1))))
    assert torch.equal(before, torch.get_rng_state())


@pytest.mark.extended
@pytest.mark.parametrize("make", [Examples, Streamed])
@pytest.mark.parametrize("kind", ["global generators", "its generator"])
@pytest.mark.processes
def test_loader_processes_give_no_false_alarm(kind, make):
    samples = [sample(make(kind, site), num_workers=min(site, 1)) for site in range(3)]
    assert not any(itertools.starmap(difference, itertools.pairwise(samples)))


def test_a_batch_that_is_read_once_is_compared_by_its_labels():
    def of(labels):
        return sample_of([(torch.rand(2, 3), labels)].copy)

    assert not difference(of([1, 2]), of([1, 2])) and difference(of([1, 2]), of([2, 1]))


def test_a_sampler_that_differs_is_named():
    halves = [sample(IMAGES, sampler=SubsetRandomSampler(range(n, 40, 2))) for n in (0, 1)]
    assert "sampler" in difference(*halves)


class Nested:
    """Seeds a generator that its inner samplers share."""

    def __init__(self):
        self.generator = torch.Generator()
        self.parts = {n: [RandomSampler(range(5), generator=self.generator)] for n in (0, 5)}

    def __len__(self):
        return 10

    def set_epoch(self, epoch):
        self.generator.manual_seed(epoch)

    def __iter__(self):
        return (first + index for first, (part,) in self.parts.items() for index in part)


class Moving:
    """Takes the next ten examples in each epoch."""

    def __init__(self, kind):
        self.kind = kind
        self.state = {"count": 0, "pool": [*range(50)], "iterator": (n for n in range(50))}[kind]

    def __len__(self):
        return 10

    def __iter__(self):
        for _ in range(10):
            if self.kind == "count":
                self.state += 1
                yield self.state
            else:
                yield self.state.pop() if self.kind == "pool" else next(self.state)


@pytest.mark.parametrize("kind", ["nested", "count", "pool", "iterator"])
@pytest.mark.parametrize("epochs", [(0, 1, 2, 3), (3, 2)], ids=["from the start", "restarted"])
def test_a_stateful_sampler_gives_the_epochs_that_it_gives_alone(kind, epochs):
    alone, given = (Nested() if kind == "nested" else Moving(kind) for _ in range(2))
    expected = []
    for epoch in range(4):
        if kind == "nested":
            alone.set_epoch(epoch)
        expected.append(list(alone))
    sampling = Sampling(UserLoader(DataLoader(range(50), 2, sampler=given)), 3)
    for epoch in epochs:
        assert sampling.key(range(10 * epoch, 10 * epoch + 10), 1, 1) == expected[epoch]
