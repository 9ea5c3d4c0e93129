"""Streams whose shards are handed out: real loaders, positions and ledger, without a network."""

import asyncio
import gc
import os
import threading
from collections import Counter
from statistics import mean
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, default_collate

import gossamer as gm
from gossamer.cluster.process.data.position import DataPlan, Position, reads_by_cursor
from gossamer.program.loaders import LoaderRun, prepared_loader
from gossamer.runtime.order.ledger import DataLedger, Sites
from harnesses import sharded_streams
from harnesses.lockstep_ranks import LockstepRun
from harnesses.sharded_streams import BATCH, loader_of

# WebDataset leaves its files to the garbage collector.
pytestmark = pytest.mark.filterwarnings(
    "ignore:unclosed file", "ignore:The given buffer", "ignore:This DataLoader will create"
)
SHARDS, H = sharded_streams.shards_of(240, 4), 5
ALL = Counter(range(SHARDS[-1].stop))
STEPS = len(ALL) // (2 * BATCH)


class Site:
    """A learner's loop, with a direct line to the ledger in the place of `DataClaims`."""

    def __init__(self, run, worker, state, *, skipped=0, has_fixed_parts=False):
        self.run, self.worker, self.has_news = run, worker, threading.Event()
        view = LoaderRun(
            seed=3, site=worker, sites=2, rank=0, ranks=1, queue=lambda: self.position.queue,
            exchange=lambda data, is_final: (data, data),
        )  # fmt: skip
        loader = self.loader = prepared_loader(run.make(), view, shard=True)
        data_plan = DataPlan(
            batching=loader.batching(), size=loader.site_batch, prefetched=loader.prefetched_steps,
            steps=run.steps, rounds=run.steps // H, inner_steps=H, is_by_epochs=False,
            is_asynchronous=True, shares_data=True, shards=loader.dealt_shards,
            fixed_cursor=loader.fixed_cursor,
            examples_per_place=loader.examples_per_place,
        )  # fmt: skip
        self.position = Position(
            data_plan.by_cursor() if has_fixed_parts else data_plan, lambda told: told()
        )
        self.round, step, schedule = state
        self.replica = SimpleNamespace(
            worker=worker, steps_completed=step, skipped_steps=skipped, schedule=dict(schedule)
        )
        self.unmerged, self.num_steps = [], 0
        self.batches = (batch for _ in range(100) for batch in loader)
        asyncio.run(self.position.enter(self.replica, self.round, self.connect))

    def connect(self, account):
        self.account = account
        return self

    async def enter(self):
        self.claim()

    def claim(self, wish=None):
        there = self.run.incarnations
        sites = Sites(there, there, there, lambda _: [*there])
        self.account.take(self.run.ledger.answer(self.worker, self.account.next_claim(wish), sites))
        return self.account.answer

    def ask_soon(self, wish):
        return self.claim(wish).grant if self.run.ledger else self.account.grant_alone(wish)

    def result_of(self, asked):
        return asked

    def ask_for_stream(self, wish, beyond_ends):
        self.account.end_shards(beyond_ends)
        if self.run.ledger is None:
            return self.account.grant_stream_alone(wish)
        return self.claim(wish).stream_grant

    def step(self):
        position = self.position
        position.follow(position.take_entry(), self.replica.steps_completed)
        if position.begin_turn(1, self.round):
            batch = next(self.batches)["n"].tolist()
            assert len(batch) == BATCH and self.loader.count_step() == position.data_plan.size
            self.unmerged += batch
            self.num_steps += 1
            position.advance()
        position.show_in(self.replica)

    def settle(self, *, are_lost=False):
        self.run.model.update(() if are_lost else self.unmerged)
        self.unmerged = []
        self.replica.on_settled(self.num_steps, are_lost)
        if self.run.ledger:
            self.claim()

    def save(self):
        self.claim()
        self.round += 1
        options = {"is_last": False, "unmerged": 0, "reaches_all": bool}
        asyncio.run(self.position.pass_boundary(self.replica, self.round, **options))
        return self.round, self.replica.steps_completed, dict(self.replica.schedule)


class Run:
    """Two planned sites, of which the second has a quarter of the speed."""

    def __init__(self, make, steps=STEPS, state=(0, 0, {}), **options):
        self.make, self.steps, self.model = make, steps, Counter()
        self.ledger, self.sites, self.incarnations = DataLedger(), {}, {}
        for worker in (0, 1):
            self.start(worker, state, **options)

    def start(self, worker, state=(0, 0, {}), **options):
        self.incarnations[worker] = self.model.total()
        self.sites[worker] = Site(self, worker, state, **options)

    def kill(self, worker):
        del self.incarnations[worker]
        self.sites.pop(worker).loader.close()

    def train(self, ticks=None, slowdown=4):
        for tick in range(1, 1 + (ticks or 3 * self.steps)):
            for site in self.sites.values():
                if site.worker != 1 or tick % slowdown == 0:
                    site.step()
                if tick % H == 0:
                    site.settle()
        for site in () if ticks else self.sites.values():
            site.loader.close()
        return self.model


@pytest.fixture(autouse=True)
def _garbage_is_collected_between_tests():
    """A freed iterator of `datasets` joins its threads, which hangs a thread that is starting."""
    gc.disable()
    yield
    gc.collect()
    gc.enable()


@pytest.fixture
def make(request, tmp_path):
    """Return a function that makes a loader; its `read` has all examples that they have read."""
    library = getattr(request, "param", "datasets")
    pytest.importorskip(library)
    sharded_streams.write(library, tmp_path, SHARDS)

    def make(processes=0):
        return loader_of(library, tmp_path, processes, lambda n: make.read.append(n) or n)

    make.read = []
    yield make
    if library == "webdataset":
        gc.collect()


each_library = pytest.mark.parametrize("make", ["datasets", "webdataset", "litdata"], indirect=True)


@pytest.mark.standard("datasets")
@each_library
@pytest.mark.parametrize(
    "processes", [0, pytest.param(2, marks=[pytest.mark.processes, pytest.mark.scheduled])]
)
def test_a_slow_a_lost_and_an_added_site_train_each_example_once(make, processes):
    run = Run(lambda: make(processes))
    run.train(18)
    run.start(2)
    run.train(13)
    run.kill(0)
    assert run.train() == ALL and len(make.read) < 1.2 * len(ALL)
    assert run.sites[2].num_steps > 2 * run.sites[1].num_steps


@pytest.mark.extended
@each_library
def test_a_run_goes_on_from_the_state_that_it_returns_to(make):
    run = Run(make)
    kept, state = run.train(25).copy(), run.sites[0].save()
    run.train(10)
    assert kept + Run(make, state=state).train() == ALL
    assert not reads_by_cursor({"schedule": state[2]})


@pytest.mark.extended
def test_a_resumed_run_says_so_if_its_stream_is_now_read_whole(make, notices, monkeypatch):
    run = Run(make)
    run.train(25)
    monkeypatch.setattr("datasets.__version__", "99.0")
    resumed = Run(make, 5 * STEPS // 2, run.sites[0].save())
    assert resumed.train().keys() == ALL.keys() and "data_changed" in notices.codes


def test_sites_of_unequal_speed_keep_the_order_of_an_unshuffled_stream():
    stream = pytest.importorskip("datasets").Dataset.from_dict({"n": [*ALL]}).to_iterable_dataset
    trained = Run(lambda: DataLoader(stream(50), BATCH)).train(40)
    assert max(trained) < 1.3 * trained.total()


def test_a_rollback_can_skip_examples(make):
    abandoned = Run(make).train(5, slowdown=1)
    assert not abandoned & Run(make, skipped=5).train(20)


@pytest.mark.extended
def test_steps_that_miss_their_merge_are_read_again(make):
    run = Run(make)
    run.train(24)
    run.sites[0].settle(are_lost=True)
    assert run.train() == ALL


@pytest.mark.extended
def test_sites_read_different_shards_while_the_coordinator_is_away(make):
    run = Run(make)
    run.train(10)
    run.ledger = None
    run.train(20)
    run.ledger = DataLedger()
    for site in run.sites.values():
        site.claim()
    assert not ALL - run.train()


@pytest.mark.extended
def test_passes_follow_each_other_and_the_account_stays_small(make):
    run = Run(lambda: DataLoader(make().dataset.repeat(None), BATCH), 3 * STEPS)
    for _ in range(12):
        run.train(20)
        assert len(run.sites[0].account.answer.taken) < 10
    assert run.train() == ALL + ALL + ALL and len(make.read) < 3.1 * len(ALL)


def test_a_run_that_began_with_cursors_keeps_them(make):
    run = Run(make, has_fixed_parts=True)
    before, state = run.train(20).copy(), run.sites[0].save()
    assert before + Run(make, state=state).train(20) == run.train(20)
    assert reads_by_cursor({"schedule": state[2]})


@pytest.mark.extended
def test_reading_goes_on_after_an_error_that_the_program_catches(make):
    errors = [OSError()]

    def collate(rows):
        if errors:
            raise errors.pop()
        return default_collate(rows)

    run = Run(lambda: DataLoader(make().dataset, BATCH, collate_fn=collate))
    with pytest.raises(OSError):
        run.train()
    run.sites[0].batches = iter(run.sites[0].loader)
    assert run.train() == ALL


@pytest.mark.extended
def test_a_stream_without_examples_is_an_error(make):
    with pytest.raises(gm.ConfigError, match="none of the stream's shards gives an example"):
        Run(lambda: DataLoader(make().dataset.shard(3, 0).filter(lambda _: False), BATCH)).train()


def test_combined_datasets_of_litdata_are_mixed_and_trained_once(tmp_path):
    litdata = pytest.importorskip("litdata")
    sharded_streams.write("litdata", tmp_path / "a", SHARDS[:60])
    sharded_streams.write("litdata", tmp_path / "b", SHARDS[60:])

    def combined():
        parts = [loader_of("litdata", tmp_path / name, 0).dataset for name in "ab"]
        return litdata.StreamingDataLoader(
            litdata.CombinedStreamingDataset(parts), batch_size=BATCH
        )

    run = Run(combined)
    assert min(run.train(5)) < SHARDS[60].start <= max(run.model)
    assert run.train() == ALL


@pytest.mark.extended
@pytest.mark.parametrize("make", ["webdataset", "litdata"], indirect=True)
def test_alone_a_librarys_loader_reads_as_it_does_unprepared(make):
    model = torch.nn.Linear(1, 1)
    run = gm.join(model=model, optimizer=torch.optim.SGD(model.parameters(), 0.1))
    batches, read = iter(run.prepare(make())), Counter()
    for _ in run.steps(2 * STEPS):
        read.update(next(batches)["n"].tolist())
        run.step(0.0)
    assert read == ALL


def test_litdata_downloads_only_the_chunks_that_a_site_trains(tmp_path):
    litdata = pytest.importorskip("litdata")
    sharded_streams.write("litdata", tmp_path / "remote", SHARDS)
    caches = iter("ab")

    def remote():
        stream = litdata.StreamingDataset(
            f"local:{tmp_path}/remote", str(tmp_path / next(caches)), litdata.TokensLoader(2),
            transform=lambda tokens: {"n": tokens[0]},
        )  # fmt: skip
        return litdata.StreamingDataLoader(stream, batch_size=BATCH)

    assert Run(remote).train() == ALL
    assert len(SHARDS) <= len([*tmp_path.glob("[ab]/**/*.bin")]) <= len(SHARDS) + 2


@pytest.mark.extended
@pytest.mark.parametrize(
    ("library", "shards"),
    [("datasets", 6), ("datasets", 120), ("webdataset", 12), ("webdataset", 120)],
)
def test_shards_of_one_class_each_are_mixed_as_the_program_mixes_them(library, shards, tmp_path):
    module, length = pytest.importorskip(library), 20 if shards < 100 else 6
    rows = [{"n": n, "cls": n // length} for n in range(shards * length)]
    if library == "datasets":
        stream = (
            module.Dataset.from_list(rows).to_iterable_dataset(shards).shuffle(0, None, 4 * length)
        )
    else:
        with module.ShardWriter(f"{tmp_path}/%02d.tar", length, verbose=0) as writer:
            for row in rows:
                writer.write({"__key__": str(row["n"]), "json": row})
        stream = module.WebDataset(sorted(map(str, tmp_path.iterdir())), shardshuffle=200)
        stream = stream.shuffle(4 * length, seed=0).decode().map(lambda sample: sample["json"])
    classes = []

    def collate(batch):
        classes.append(len({row["cls"] for row in batch}))
        return default_collate(batch)

    steps = len([*DataLoader(stream, BATCH, collate_fn=collate)]) // 2
    alone, classes = mean(classes), []
    trained = Run(lambda: DataLoader(stream, BATCH, collate_fn=collate), steps).train()
    assert mean(classes) > 0.85 * alone > 2 and trained == Counter(range(len(rows)))
    gc.collect()


@pytest.mark.extended
def test_later_passes_keep_out_what_a_shuffled_stream_skips(make):
    stream = make().dataset
    held_out = Counter(row["n"] for row in stream.take(40))
    trained = Run(lambda: DataLoader(stream.skip(40), BATCH), 2 * STEPS).train()
    assert trained.keys() == (ALL - held_out).keys()


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # it forks on purpose
def test_shards_are_measured_in_a_process_that_the_program_has_set_up():
    def rows(shards):
        for shard in shards:
            length = int(os.environ["SHARD_LENGTH"])
            yield from ({"n": shard * length + n} for n in range(length))

    def set_up(_):
        os.environ["SHARD_LENGTH"] = "1"

    # Local functions reach a process only by a fork.
    processes = {"num_workers": 1, "worker_init_fn": set_up, "multiprocessing_context": "fork"}
    kind = pytest.importorskip("datasets").IterableDataset
    stream = kind.from_generator(rows, gen_kwargs={"shards": [*range(80)]}).shuffle(0, None, 2)
    run = Run(lambda: DataLoader(stream, BATCH, **processes), 10)
    run.train(20)  # the slow site needs time for the steps that its process has prefetched
    assert run.train() == Counter(range(80)) and run.sites[0].loader.dealt_shards == 8


@pytest.mark.scheduled
def test_a_plain_shuffled_stream_of_1000_shards_is_read_about_once():
    def rows(shards):
        for n in (20 * shard + row for shard in shards for row in range(20)):
            read.append(n)
            yield {"n": n}

    read, kind = [], pytest.importorskip("datasets").IterableDataset
    stream = kind.from_generator(rows, gen_kwargs={"shards": [*range(1000)]}).shuffle(seed=0)
    steps = LockstepRun(lambda *_: DataLoader(stream, 100), [1, 1]).batches(100)
    trained = sorted(n for step in steps for batch in step for n in batch["n"].tolist())
    print(f"read {len(read) / len(trained):.3f} times")
    assert trained == [*range(20_000)] and len(trained) <= len(read) <= 1.2 * len(trained)
