"""`run.prepare` with the loaders, samplers and streams of real programs, without a network."""

import itertools
import multiprocessing
import random
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
from torch.utils import data
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter

import gossamer as gm
from gossamer.cluster.checkpoints.user_state import decode_state, encode_state
from gossamer.cluster.coordinator.agreements.declarations import difference
from gossamer.program.loaders import LoaderRun, prepared_loader, streams
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.program.ranks.tensor_parallel import data_rank
from gossamer.runtime.order.division import Division
from gossamer.runtime.order.messages import Grant
from gossamer.runtime.order.queue import QueueSettings, StepQueue
from harnesses.tiers import scheduled

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital", "ignore:This DataLoader will create")
DATA = torch.arange(50)
PLAIN_START = _BaseDataLoaderIter.__init__


@pytest.fixture(autouse=True)
def _loader_processes_end(monkeypatch):
    """End them in order: PyTorch waits 5 s for each one that is left to the garbage collector."""
    iterators, start = [], _BaseDataLoaderIter.__init__

    def noted(iterator, loader):
        start(iterator, loader)
        if loader.num_workers:
            iterators.append(iterator)

    monkeypatch.setattr(_BaseDataLoaderIter, "__init__", noted)
    yield
    for iterator in iterators:
        iterator._shutdown_workers()


class Rank:
    """A rank of one of two equal sites, with its queue of steps."""

    def __init__(self, loader, site=0, rank=0, ranks=1, *, shard=True, other=None):
        self.site, self.queue = site, None
        run = LoaderRun(
            seed=3, site=site, sites=2, rank=rank, ranks=ranks, queue=lambda: self.queue,
            exchange=lambda own, is_final: (own, other or own),
        )  # fmt: skip
        self.loader = prepared_loader(loader, run, shard=shard)

    def enter(self, last_step, step=0):
        batching = self.loader.batching()
        settings = QueueSettings(
            division=Division.of(batching), site=self.site, size=batching.sizes[0], step=step,
            last_step=last_step, inner_steps=5, read=step * batching.sizes[0],
        )  # fmt: skip
        self.queue = StepQueue(settings, lambda _: Grant())
        return self

    def step(self):
        assert self.loader.count_step() is not None
        self.queue.advance()
        if self.queue.is_over:
            self.queue = None

    def epoch(self):
        batches = []
        for batch in self.loader:
            batches.append((batch["n"] if isinstance(batch, dict) else batch).view(-1).tolist())
            self.step()
        return batches


def epochs_of(make, ranks=1, **more):
    """Return the batches of all ranks in each of two epochs."""
    all_ = [Rank(make(), site, r, ranks, **more) for site in (0, 1) for r in range(ranks)]
    for own in all_:
        own.enter(2 * len(own.loader))
    return [[batch for own in all_ for batch in own.epoch()] for _ in range(2)]


def flat(batches):
    return sorted(itertools.chain(*batches))


class Prefetcher:
    """Looks one batch ahead, and adds `shift` to each."""

    def __init__(self, loader, shift):
        self.loader, self.shift = loader, shift

    def __iter__(self):
        for batch, _ in itertools.pairwise(itertools.chain(self.loader, [None])):
            yield batch + self.shift


class Negating(DataLoader):
    def __iter__(self):
        return (-batch for batch in super().__iter__())


def stateful(*given, **more):
    return pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(*given, **more)


def accelerated(loader, **more):
    prepare = pytest.importorskip("accelerate.data_loader").prepare_data_loader
    return prepare(loader, num_processes=2, process_index=1, **more)


def in_batches():
    return data.BatchSampler(data.RandomSampler(DATA), 4, False)


SHUFFLING = {
    "subclass": lambda: Negating(-DATA, 4, True),
    "wrapper": lambda: Prefetcher(DataLoader(DATA - 7, 4, True), 7),
    "distributed": lambda: DataLoader(DATA, 4, sampler=data.DistributedSampler(DATA, 2, 1)),
    "batch sampler": lambda: DataLoader(DATA, batch_sampler=in_batches()),
    "batched keys": lambda: DataLoader(DATA, None, sampler=in_batches()),
    "subset": lambda: DataLoader(range(-9, 70), 4, sampler=data.SubsetRandomSampler(range(9, 59))),
    "stateful": lambda: stateful(DATA, 4, True),
    "accelerate": lambda: accelerated(DataLoader(DATA, 4, True), use_seedable_sampler=True),
    "split batches": lambda: accelerated(DataLoader(DATA, 8, True), split_batches=True),
}


@pytest.mark.extended
@pytest.mark.parametrize("kind", SHUFFLING)
def test_all_ranks_together_read_each_example_once_in_a_new_order(kind, notices):
    first, second = epochs_of(SHUFFLING[kind], ranks=2)  # the last step has 2 examples for 4 ranks
    assert flat(first) == flat(second) == list(range(50)) and first != second
    assert max(map(len, first)) == 4 and not notices.codes


def test_a_dataset_of_whole_batches_is_divided_by_them():
    first, _ = epochs_of(lambda: DataLoader(DATA.view(10, 5), batch_size=None))
    assert sorted(first) == DATA.view(10, 5).tolist()


def test_attributes_are_those_of_the_programs_loader():
    Rank(SHUFFLING["distributed"]()).loader.sampler.set_epoch(3)
    rank = Rank(Prefetcher(DataLoader(DATA, 5), 0)).enter(10)
    assert flat(rank.epoch()) == [n for n in range(50) if n % 10 < 5]
    rank.loader.shift = 1
    assert flat(rank.epoch()) == [n + 1 for n in range(50) if n % 10 < 5]


def test_accelerate_leaves_a_prepared_loader_alone_and_its_batches_reach_the_device(monkeypatch):
    accelerate = pytest.importorskip("accelerate")
    monkeypatch.setattr(accelerate.state.AcceleratorState, "_shared_state", {})
    accelerator, loader = accelerate.Accelerator(cpu=True), Rank(DataLoader(DATA, 5)).loader
    assert accelerator.prepare(loader) is loader
    accelerator.state.device = torch.device("meta")
    assert next(iter(loader)).is_meta


def with_noise(examples):
    return torch.tensor(examples) + (random.random() + torch.rand(1)) / 4


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make", "settings"),
    [
        (DataLoader, {}),
        (stateful, {"persistent_workers": True}),
        *scheduled((DataLoader, {"persistent_workers": True, "multiprocessing_context": "spawn"})),
    ],
)
@pytest.mark.processes
def test_loader_processes_give_the_same_augmented_batches_after_going_back(make, settings):
    spawns = "multiprocessing_context" in settings
    collate = None if spawns else with_noise
    rank = Rank(make(range(50), 4, True, num_workers=2 - spawns, collate_fn=collate, **settings))
    first, second = rank.enter(21).epoch(), rank.epoch()
    next(iter(rank.loader))
    assert rank.enter(21, step=3).epoch() == first[3:] and rank.epoch() == second
    assert len({int(value) for value in flat(first)}) == 25


class Grouped(data.Sampler):
    """Groups of four consecutive indices in a random order, divided over ranks."""

    def __init__(self, as_batches=False, num_replicas=1):
        self.as_batches, self.num_replicas, self.rank = as_batches, num_replicas, 0
        self.groups = torch.arange(48).view(12, 4).tolist()

    def __iter__(self):
        random.shuffle(self.groups)
        own = self.groups[self.rank :: self.num_replicas]
        return iter(own) if self.as_batches else itertools.chain(*own)

    def __len__(self):
        return (12 if self.as_batches else 48) // self.num_replicas


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("as_batches", [False, True])
def test_a_custom_sampler_keeps_its_batches_without_a_warning(as_batches, replicas, notices):
    def make():
        own = Grouped(as_batches, replicas)
        return DataLoader(DATA, batch_sampler=own) if as_batches else DataLoader(DATA, 4, None, own)

    before = random.getstate()
    first, second = epochs_of(make, ranks=2)
    assert sorted(first) == sorted(second) == Grouped().groups and first != second
    assert not notices.codes and random.getstate() == before


def test_a_weighted_sampler_keeps_its_weights():
    sampler = data.WeightedRandomSampler([9, 1, 0], 400, generator=torch.Generator())
    counts = Counter(flat(epochs_of(lambda: DataLoader(range(3), 4, sampler=sampler))[0]))
    assert counts[0] + counts[1] == 400 and 20 < counts[1] < 60


def test_a_sites_own_data_is_divided_only_over_its_ranks():
    first, second = epochs_of(lambda: DataLoader(DATA, 4, True), ranks=2, shard=False)
    assert flat(first[:14]) == flat(second[14:]) == list(range(50)) and first != second


@pytest.mark.parametrize("kind", ["list", "tensors", "subset", "contiguous", "strided"])
def test_a_dataset_that_was_sliced_by_hand_differs(kind):
    def part(site):
        own = DATA[site::2]
        plain = {"list": own.tolist(), "tensors": data.TensorDataset(own / 7)}
        if made := (plain | {"subset": data.Subset(DATA, own)}).get(kind):
            return DataLoader(made)
        rows = pytest.importorskip("datasets").Dataset.from_dict({"n": DATA.tolist()})
        return DataLoader(rows.shard(2, site, contiguous=kind == "contiguous"))

    for site in (0, 1):
        found = difference(Rank(part(site)).loader.sample(), Rank(part(0)).loader.sample())
        assert bool(found) == (site == 1)


class Counting(data.IterableDataset):
    def __iter__(self):
        return iter(range(48))


class Delegating(data.IterableDataset):
    """Its own iterator, with the attributes of what it wraps."""

    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)

    def __iter__(self):
        self.running = iter(self.inner)
        return self

    def __next__(self):
        return next(self.running)


def stream_of(shards):
    rows = pytest.importorskip("datasets").Dataset.from_dict({"n": list(range(48))})
    return rows.to_iterable_dataset(shards)


def split_by_node(stream):
    return pytest.importorskip("datasets.distributed").split_dataset_by_node(stream, 1, 2)


STREAMS = {
    "shards": lambda: DataLoader(stream_of(4).shuffle(1, buffer_size=8), 4),
    "shards in processes": lambda: DataLoader(stream_of(4).repeat(None), 4, num_workers=1),
    "too few": lambda: DataLoader(stream_of(1), 4),
    "plain": lambda: DataLoader(Delegating(Counting()), 4),
    "shards split by node": lambda: DataLoader(split_by_node(stream_of(4)), 4),
    "dispatched": lambda: accelerated(DataLoader(Counting(), 4), put_on_device=True),
    "accelerate": lambda: accelerated(DataLoader(Counting(), 4)),
    "stateful": lambda: stateful(Counting(), 4, num_workers=1),
    "sampler": lambda: DataLoader(DATA, 4, sampler=Counting()),
}


@pytest.mark.extended
@pytest.mark.parametrize("kind", STREAMS)
@pytest.mark.processes
def test_a_stream_is_divided_begins_again_and_resumes(kind, notices):
    ranks = [Rank(STREAMS[kind](), site, rank, 2) for site in (0, 1) for rank in (0, 1)]
    assert not notices.problems
    read = [rank.enter(6).epoch() for rank in ranks]
    for part in (slice(3), slice(3, 6)):
        assert flat(batch for own in read for batch in own[part]) == list(range(48))
    assert Rank(STREAMS[kind](), 1, 1, 2).enter(6, step=4).epoch() == read[3][4:]
    assert ranks[0].enter(6, step=1).epoch() == read[0][1:]


@pytest.mark.parametrize("make", [DataLoader, stateful])
def test_a_long_stream_resumes_from_a_bookmark(make, monkeypatch):
    monkeypatch.setattr(streams, "BOOKMARK_EVERY", 5)
    collated = []

    def collate(rows):
        collated.append(rows)
        return data.default_collate(rows)

    whole, first, second = (
        Rank(make(stream_of(4), 2, collate_fn=collate), shard=False) for _ in range(3)
    )
    expected, before = whole.enter(40).epoch(), first.enter(22).epoch()
    (old,), (new,) = (own.loader.saved_objects().values() for own in (first, second))
    new.load_state_dict(decode_state(encode_state(old.state_dict())))
    collated.clear()
    assert before + second.enter(40, step=22).epoch() == expected and len(collated) == 20


def test_a_stream_goes_on_after_an_error_that_the_program_catches():
    errors = [OSError()]

    def collate(rows):
        if 16 in rows and errors:
            raise errors.pop()
        return torch.tensor(rows)

    rank = Rank(DataLoader(Counting(), 4, collate_fn=collate)).enter(6)
    with pytest.raises(OSError):
        rank.epoch()
    assert flat(rank.epoch()) == [n for n in range(16, 48) if n % 8 < 4]


def test_a_streams_metadata_gives_its_epoch_with_a_warning(notices):
    datasets = pytest.importorskip("datasets")
    stream = datasets.IterableDataset.from_generator(list)
    stream.info.splits = {"train": datasets.SplitInfo(num_examples=48)}
    loader = Rank(DataLoader(stream, 4)).loader
    loader.use_epochs()
    assert len(loader) == 6 and "stream_length_assumed" in notices.codes


def test_epochs_of_a_stream_need_its_length():
    sized = type("Sized", (Counting,), {"__len__": lambda self: 48})
    assert list(map(flat, epochs_of(lambda: DataLoader(sized(), 5)))) == [list(range(48))] * 2
    loader = Rank(DataLoader(Counting(), 4)).loader
    loader.use_epochs()
    with pytest.raises(gm.ConfigError, match=r"run\.steps"):
        loader.batching()


@pytest.mark.parametrize("steps", [3, 5])
def test_a_loop_may_look_beyond_the_runs_last_step(steps):
    rank = Rank(DataLoader(DATA, 5)).enter(steps)
    batches = (batch for _ in range(steps // 5 + 1) for batch in rank.loader)
    next(batches)
    while rank.queue is not None:
        assert len(next(batches)) == 5
        rank.step()


def test_bad_input_is_refused():
    begun = DataLoader(DATA)
    begun.iterator = iter(begun)
    halving = type("Halving", (Prefetcher,), {"__iter__": lambda own: iter([*own.loader][::2])})
    for given, words in [
        (data.TensorDataset(DATA), "got TensorDataset"),
        (in_batches, "call a generator function"),
        (begun, "has begun to read"),
        (DataLoader([]), "no examples"),
        (DataLoader(DATA, 30, drop_last=True), "one step needs 60"),
        (DataLoader(Delegating([])), "ended after 0 items"),
        (halving(DataLoader(DATA), 0), "one batch for each"),
    ]:
        with pytest.raises(gm.ConfigError, match=words):
            Rank(given).enter(25).epoch()
    with pytest.raises(gm.ConfigError, match="True or False"):
        Rank(DataLoader(DATA), shard="no")


@pytest.mark.parametrize(("tp_ranks", "expected"), [([0, 1], [0, 0, 1, 1]), ([0, 2], [0, 1, 0, 1])])
def test_tensor_parallel_ranks_read_the_same_batches(tp_ranks, expected):
    model = torch.nn.Linear(1, 1)
    model.weight.placements = [SimpleNamespace(is_replicate=lambda: False)]
    model.weight.device_mesh = SimpleNamespace(
        mesh=torch.tensor(tp_ranks), shape=(2,), mesh_dim_names=["tp"]
    )
    assert [data_rank(model, rank, 4) for rank in range(4)] == [(own, 2) for own in expected]


@pytest.mark.parametrize(("examples", "steps", "trained"), [(40, 3, 40), (43, 3, 43), (39, 2, 32)])
def test_accumulation_drops_no_batch_that_the_length_has_counted(examples, steps, trained):
    batches = []
    for site in (0, 1):
        own = Rank(DataLoader(DATA[:examples], 4, drop_last=True), site)
        assert -(-len(own.loader) // 2) == steps  # as a program sizes its schedule
        own.loader.accumulate = 2
        assert len(own.enter(steps).loader) == 2 * steps
        for number, batch in enumerate(own.loader):
            batches.append(batch.tolist())
            if number % 2:
                own.step()
    assert [len(batch) for batch in batches] == [4] * 4 * steps
    assert len(set(flat(batches))) == trained


@pytest.mark.parametrize("name", ["subclass", "wrapper"])
def test_a_newcomer_takes_examples_that_the_others_loaders_have_read_ahead(name):
    trained = []
    for site in range(3):
        rank = Rank(SHUFFLING[name](), site).enter(7, step=5 * (site == 2))
        trained.append([])
        batches = iter(rank.loader)
        while rank.queue is not None:
            rank.queue.begin_round(range(2 if rank.queue.step < 5 else 3))
            trained[site] += next(batches).tolist()
            rank.step()
    assert flat(trained) == DATA.tolist() and len(trained[2]) == 3


class Reshuffled(data.IterableDataset):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(torch.randperm(50, generator=torch.Generator().manual_seed(self.epoch)))


def test_newcomers_take_their_share_of_a_stream():
    ranks = [Rank(DataLoader(Reshuffled(), 5), site).enter(5) for site in range(3)]
    for rank in ranks:
        rank.queue.begin_round(range(3))
    assert flat(batch for rank in ranks for batch in rank.epoch()) == list(range(50))


@pytest.mark.parametrize("dataset", [DATA, Counting()], ids=["map", "stream"])
@pytest.mark.processes
def test_loader_processes_end_with_the_run_without_the_garbage_collector(dataset, monkeypatch):
    monkeypatch.setattr(_BaseDataLoaderIter, "__init__", PLAIN_START)  # nothing else holds them
    before = set(multiprocessing.active_children())
    rank = Rank(DataLoader(dataset, 4, num_workers=1, persistent_workers=True)).enter(3)
    batches = iter(rank.loader)
    next(batches)
    (process,) = set(multiprocessing.active_children()) - before
    rank.loader.close()
    del batches
    process.join(30)
    assert not process.is_alive()


def test_lightnings_second_name_for_a_dataset_is_no_begun_iterator():
    loader = STREAMS["plain"]()
    vars(loader)["__dataset"] = loader.dataset
    assert UserLoader(loader).batch == 4


class AllData(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(DATA)

    def __len__(self):
        return len(DATA)


WHOLE = {
    "in order": lambda: DataLoader(DATA, 4),
    "shuffled": lambda: DataLoader(DATA, 4, shuffle=True),
    "for all sites": lambda: DataLoader(
        DATA, 4, sampler=torch.utils.data.DistributedSampler(DATA, 4, 1)
    ),
    "stream": lambda: DataLoader(AllData(), 4),
}


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("kind", WHOLE)
def test_after_the_run_a_site_gets_whole_epochs(kind, ranks):
    site = [Rank(WHOLE[kind](), 1, rank, ranks) for rank in range(ranks)]
    for rank in site:
        rank.enter(len(rank.loader)).epoch()
    first, second = ([b.tolist() for rank in site for b in rank.loader] for _ in range(2))
    assert flat(first) == flat(second) == DATA.tolist()
    assert len(first) == sum(len(rank.loader) for rank in site)
    assert (first == second) is (kind in ("in order", "stream"))
    if (kind, ranks) == ("in order", 1):
        assert first == [batch.tolist() for batch in WHOLE[kind]()]
