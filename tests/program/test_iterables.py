"""`run.prepare` with any iterable, with endless loaders, and beside Fabric."""

import itertools
import random
import tracemalloc
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import gossamer as gm
from gossamer.errors import GossamerError
from gossamer.program.loaders import LoaderRun, numbered, prepared_loader
from gossamer.runtime.order.division import Batching, Division
from gossamer.runtime.order.messages import Grant
from gossamer.runtime.order.queue import AsynchronousQueue, QueueSettings
from gossamer.runtime.order.ranges import Ranges

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital", "ignore:This DataLoader will create")


class Learner:
    """One of two sites, which is granted the places of some steps."""

    def __init__(self, given, site=0, **view):
        self.queue = None
        run = LoaderRun(
            seed=3, site=site, sites=2, rank=0, ranks=1, queue=lambda: self.queue,
            exchange=lambda data, is_final: (data, data),
        )  # fmt: skip
        self.loader = prepared_loader(given, replace(run, **view), shard=True)
        self.loader.sample()

    def enter(self, steps):
        batching = self.loader.batching()
        size = batching.sizes[0]
        grants = (Grant(((n * size, (n + 1) * size),), 1) for n in steps)
        settings = QueueSettings(
            division=Division.of(batching),
            site=0,
            size=size,
            step=0,
            last_step=min(999, batching.epoch_steps),
            inner_steps=5,
        )
        self.queue = AsynchronousQueue(settings, lambda _: next(grants, Grant()))
        self.queue.prepare()

    def step(self):
        if self.loader.count_step() is not None:
            self.queue.advance()
            self.queue = None if self.queue.is_over else self.queue

    def train(self, steps):
        self.enter(steps)
        seen = []
        for batch in self.loader:
            seen += batch.tolist()
            random.seed(), torch.seed()  # as the loop's generators differ between sites
            self.step()
        return seen


def shuffling():
    return DataLoader(range(24), 2, shuffle=True)


def one_buffer():
    buffer = torch.zeros(2, dtype=torch.long)
    for first in itertools.count(0, 2):
        yield buffer.copy_(torch.arange(first, first + 2))


def forever(loader):
    while True:
        yield from loader


class Restarting:
    def __init__(self, loader):
        self.loader, self.running = loader, None

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return next(self.running or iter(()))
        except StopIteration:
            self.running = iter(self.loader)
            return next(self.running)


class Shuffled(IterableDataset):
    def __iter__(self):
        return iter(torch.tensor(random.sample(range(24), 24)))


class Pairs:
    def __iter__(self):
        return iter(np.random.permutation(24).reshape(12, 2))

    def __len__(self):
        return 12


class EndlessSampler:
    def __iter__(self):
        return itertools.cycle(random.sample(range(24), 24))

    def __len__(self):
        return 24


ENDLESS = {
    "yield from": forever,
    "chain": lambda loader: itertools.chain.from_iterable(itertools.repeat(loader)),
    "except": Restarting,
}
KINDS = {
    "one buffer": one_buffer,
    "list": lambda: list(torch.arange(24).view(12, 2)),
    "class": Pairs,
    "cycle": lambda: itertools.cycle(shuffling()),
    "stream": lambda: DataLoader(Shuffled(), 2),
    "sampler with a length": lambda: DataLoader(range(24), 2, sampler=EndlessSampler()),
    "generator as sampler": lambda: DataLoader(range(24), 2, sampler=forever(range(24))),
} | {name: lambda endless=endless: endless(shuffling()) for name, endless in ENDLESS.items()}


@pytest.mark.parametrize("kind", KINDS)
def test_sites_train_each_item_once_even_if_one_goes_back_for_a_lost_site(kind, notices):
    grants = [[1, 2, 6, 7, 11, 3, 4], [0, 5], [8, 9, 10]]
    seen = [Learner(KINDS[kind](), site).train(steps) for site, steps in enumerate(grants)]
    assert sorted(itertools.chain(*seen)) == list(range(24))
    assert notices.codes == ["stream_read_whole"] * (kind == "stream")


@pytest.mark.extended
@pytest.mark.processes
def test_loader_processes_read_one_order_whatever_the_batch():
    small, large = (Learner(DataLoader(Shuffled(), size, num_workers=1)) for size in (2, 6))
    assert sorted(small.train(range(6)) + large.train([3, 2])) == list(range(24))
    small.loader.close(), large.loader.close()


def test_beyond_the_copies_an_iterable_is_read_again_and_a_generator_needs_a_restart(monkeypatch):
    monkeypatch.setattr(numbered, "KEPT_BYTES_MAX", 2000)
    assert sorted(Learner(Pairs()).train(reversed(range(12)))) == list(range(24))
    with pytest.raises(GossamerError, match="start this site again"):
        Learner(one_buffer()).train([11, 1])


@pytest.mark.extended
def test_memory_holds_only_what_is_not_in_the_model():
    site = Learner(np.zeros(200_000, np.uint8) for _ in itertools.count())
    site.enter(range(0, 120, 2))
    tracemalloc.start()
    for step, _ in enumerate(site.loader):
        site.queue.done = Ranges.between(0, step // 10 * 20)
        site.step()
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 12e6  # of 24 MB


@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize("steps", [[0, 1, 4], [2, 3, 5]])
def test_a_batch_that_the_loop_holds_does_not_count_as_trained(steps, accumulate):
    site, seen = Learner(itertools.count()), []
    batch = next(site.loader)
    site.loader.accumulate = accumulate
    site.enter(steps)
    queue = site.queue
    while site.queue is not None:
        for _ in range(accumulate):
            seen.append(batch)
            batch = next(site.loader)
        site.step()
        assert set(queue.trained) <= set(seen)
    assert len(queue.trained) == 3 * accumulate == len(seen) - accumulate * (steps[0] != 0)


def test_a_run_that_began_with_fixed_parts_of_a_stream_keeps_them():
    class Counting(IterableDataset):
        def __iter__(self):
            return itertools.count()

    site = Learner(DataLoader(Counting(), 2), site=1)
    site.enter([7, 8])
    site.queue.settings = replace(site.queue.settings, has_cursor=True, read=4)
    assert site.loader.fixed_cursor and next(iter(site.loader)).tolist() == [9, 11]


def alone(make, steps):
    model = torch.nn.Linear(1, 1)
    optimizer, seen = torch.optim.SGD(model.parameters(), 0.1), []
    run = gm.join(model=model, optimizer=optimizer)
    batches = make(run.prepare)
    with run:
        for _ in run.steps(steps):
            seen += next(batches).tolist()
            optimizer.step()
            run.step()
    return seen


@pytest.mark.parametrize("kind", ENDLESS)
def test_a_prepared_loader_can_be_made_endless(kind):
    seen = alone(lambda prepare: ENDLESS[kind](prepare(shuffling())), 24)
    assert sorted(seen[:24]) == sorted(seen[24:]) == list(range(24)) and seen[:24] != seen[24:]


def test_what_cannot_go_on_names_its_cause():
    class Forever:
        def __init__(self):
            self.loader = shuffling()

        def __iter__(self):
            return forever(self.loader)

    for make, words in [
        (lambda prepare: itertools.cycle(prepare(shuffling())), r"itertools\.cycle"),
        (lambda prepare: prepare(batch for batch in shuffling()), "ended after 12 items"),
        (lambda prepare: iter(prepare(Forever())), "repeats endlessly"),
    ]:
        with pytest.raises(gm.ConfigError, match=words):
            alone(make, 24)


def test_ranks_are_told_if_their_data_is_not_divided_once(notices):
    Learner(one_buffer(), rank=1, ranks=2)
    Learner(DataLoader(Shuffled()), rank=1, ranks=2)
    assert notices.codes == ["ranks_read_alike"]


def test_interleaved_sites_pass_the_places_in_order_even_after_a_resume_with_others():
    division = Division.of(Batching(1 << 40, (1, 3), is_interleaved=True))
    assert list(division.shard(1, 1, 3)) == [5, 6, 7, 9, 10, 11]
    done = division.due_by(3) - Ranges.between(6, 7)
    again = division.again(replace(division.batching, sizes=(2, 2, 1)), done, 3, rescales=False)
    assert [list(again.shard(site, 3, 4)) for site in range(3)] == [[6, 12], [13, 14], [15]]


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.filterwarnings("ignore:The `srun` command is available")  # where Slurm is installed
def test_fabric_sets_a_loader_up_before_or_after(is_first, monkeypatch):
    fabric = pytest.importorskip("lightning_fabric").Fabric(accelerator="cpu", devices=1)
    fabric.strategy.distributed_sampler_kwargs = {"num_replicas": 2, "rank": 1}
    fabric.strategy._root_device = torch.device("meta")
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr("torch.utils.data.dataloader._get_distributed_settings", lambda: (2, 1))
    given = fabric.setup_dataloaders(shuffling()) if is_first else shuffling()
    loader = Learner(given, rank=1, ranks=2).loader
    assert isinstance(loader, DataLoader)
    loader = loader if is_first else fabric.setup_dataloaders(loader)
    assert [batch.is_meta for batch in loader] == [True] * 3 and len(loader.dataset) == 24


@pytest.mark.parametrize("is_stream", [False, True])
def test_batches_are_made_on_the_default_device(is_stream):
    with torch.device("meta"):
        site = Learner(DataLoader(Shuffled(), 2) if is_stream else shuffling())
        site.enter([1, 0])
        assert next(iter(site.loader)).is_meta
