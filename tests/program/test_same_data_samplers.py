"""A run trains the examples that its program trains alone, whichever sampler the program has."""

import itertools
import random
from collections import Counter
from dataclasses import dataclass, replace
from statistics import fmean
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils import data
from torch.utils.data import DataLoader

from gossamer.program.loaders import LoaderRun, prepared_loader
from gossamer.runtime.order.division import Division
from gossamer.runtime.order.messages import Grant
from gossamer.runtime.order.queue import QueueSettings, StepQueue
from harnesses.rank_threads import on_ranks
from harnesses.tiers import by_tier

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital")
SIZE = 432  # fills whole steps of 1 to 3 sites and ranks, so that no sampler pads
CASES = 6  # of each program, in the full tier


@dataclass(frozen=True)
class Program:
    """What one rank of a program builds its loader from."""

    rank: int = 0
    ranks: int = 1
    batch: int = 4
    shuffles: bool = False
    drops_last: bool = False
    seeds_by_rank: bool = True
    rows = range(SIZE)
    lengths = tuple(1 + 7 * row % 23 for row in rows)

    def loader(self, sampler):
        return DataLoader(self.rows, self.batch, sampler=sampler, drop_last=self.drops_last)

    def batched(self, sampler):
        return DataLoader(self.rows, batch_sampler=sampler)

    def over(self, dataset):
        return DataLoader(dataset, self.batch, self.shuffles, drop_last=self.drops_last)

    @property
    def generator(self):
        return torch.Generator().manual_seed(self.rank)

    @property
    def part(self):
        return self.rows[self.rank :: self.ranks]


class Sliced:
    """Takes a rank's slice of one permutation. No attribute has the rank under a usual name."""

    epoch = 0

    def __init__(self, program):
        self.program = program

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(self.program.part)

    def __iter__(self):
        order = list(self.program.rows)
        if self.program.shuffles:
            random.Random(self.epoch).shuffle(order)
        return (order[index] for index in self.program.part)


class SlicedBatches(Sliced):
    def __len__(self):
        return super().__len__() // self.program.batch

    def __iter__(self):
        return iter(torch.tensor([*super().__iter__()]).view(-1, self.program.batch).tolist())


class Misleading(Sliced):
    """Has the attributes of a `DistributedSampler`, and does not read them."""

    def __init__(self, program):
        self.program, self.rank, self.num_replicas = program, program.rank, program.ranks


class Augmented:
    """Rows with noise from the global generator, and from one that is seeded by the rank."""

    def __init__(self, rows, rank):
        self.rows, self.generator = rows, random.Random(rank)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return {"row": self.rows[index], "crop": random.random(), "noise": self.generator.random()}


def transformers():
    return pytest.importorskip("transformers.trainer_pt_utils")


def accelerate():
    return pytest.importorskip("accelerate.data_loader")


def torchdata():
    return pytest.importorskip("torchdata.stateful_dataloader.sampler")


def table():
    return pytest.importorskip("datasets").Dataset.from_dict({"row": range(SIZE)})


def accelerated(p, **options):
    options |= {"use_seedable_sampler": True, "data_seed": 1}  # no process group shares a seed
    return accelerate().prepare_data_loader(p.over(p.rows), None, p.ranks, p.rank, **options)


WEIGHTS = [4 if row < SIZE // 2 and row % 2 else 1 for row in range(SIZE)]
# Each rank has the whole dataset, and leaves the division to the run.
WHOLE = {
    "SequentialSampler": lambda p: p.loader(data.SequentialSampler(p.rows)),
    "RandomSampler": lambda p: p.loader(data.RandomSampler(p.rows, generator=p.generator)),
    "SubsetRandomSampler": lambda p: p.loader(data.SubsetRandomSampler(p.rows[108:])),
    "WeightedRandomSampler": lambda p: p.loader(data.WeightedRandomSampler(WEIGHTS, SIZE, False)),
    "BatchSampler": lambda p: p.batched(data.BatchSampler(p.rows[::-1], p.batch, p.drops_last)),
    "two passes": lambda p: p.loader(data.RandomSampler(p.rows, num_samples=2 * SIZE)),
    "drawn": lambda p: p.loader(data.WeightedRandomSampler(WEIGHTS, SIZE, generator=p.generator)),
    "augmented": lambda p: p.over(Augmented(p.rows, p.rank)),
    "seedable": lambda p: p.loader(accelerate().SeedableRandomSampler(p.rows, data_seed=1)),
    "by length": lambda p: p.loader(transformers().LengthGroupedSampler(p.batch, None, p.lengths)),
    "stateful": lambda p: p.batched(
        torchdata().BatchSampler(torchdata().RandomSampler(p.rows), p.batch, False)
    ),
}
# The program divides the dataset over its ranks.
DIVIDED = {
    "DistributedSampler": lambda p: p.loader(
        data.DistributedSampler(p.rows, p.ranks, p.rank, p.shuffles)
    ),
    "Sampler": lambda p: p.loader(Sliced(p)),
    "sliced batches": lambda p: p.batched(SlicedBatches(p)),
    "misleading": lambda p: p.loader(Misleading(p)),
    "indices": lambda p: p.loader(list(p.part)),
    "random indices": lambda p: p.loader(data.SubsetRandomSampler(p.part, p.generator)),
    "drawn share": lambda p: p.loader(
        data.WeightedRandomSampler(WEIGHTS, len(p.part), generator=p.generator)
    ),
    "subset": lambda p: p.over(data.Subset(p.rows, p.part)),
    "augmented part": lambda p: p.over(Augmented(p.part, p.rank)),
    "same beginning": lambda p: p.over([*p.rows[:72], *p.part]),
    "contiguous shard": lambda p: p.over(table().shard(p.ranks, p.rank, contiguous=True)),
    "strided shard": lambda p: p.over(table().shard(p.ranks, p.rank, contiguous=False)),
    "accelerate": accelerated,
    "split batches": lambda p: accelerated(replace(p, batch=p.batch * p.ranks), split_batches=True),
    "batch shard": lambda p: p.batched(
        accelerate().BatchSamplerShard(
            data.BatchSampler(Sliced(replace(p, rank=0, ranks=1)), p.batch, False), p.ranks, p.rank
        )
    ),
    "skipped batches": lambda p: p.batched(accelerate().SkipBatchSampler(SlicedBatches(p), 6)),
    "shard sampler": lambda p: p.loader(
        transformers().ShardSampler(p.rows, p.batch, False, p.ranks, p.rank)
    ),
    "with loop": lambda p: p.loader(
        transformers().DistributedSamplerWithLoop(
            p.rows, p.batch, num_replicas=p.ranks, rank=p.rank
        )
    ),
    "divided by length": lambda p: p.loader(
        transformers().DistributedLengthGroupedSampler(
            p.batch, None, p.ranks, p.rank, lengths=p.lengths
        )
    ),
    "rebalanced": lambda p: p.batched(
        transformers().BatchRebalanceSampler(
            p.lengths, p.batch * p.ranks, p.ranks, 1, p.shuffles, rank=p.rank
        )
    ),
    "stateful part": lambda p: p.loader(
        torchdata().StatefulDistributedSampler(p.rows, p.ranks, p.rank, p.shuffles)
    ),
}
PROGRAMS = DIVIDED | WHOLE
SOURCES = {"sorted": lambda row: row < SIZE // 2, "alternating": lambda row: row % 2}


def rows_in(batch):
    return (batch["row"] if isinstance(batch, dict) else batch).tolist()


def flat(lists):
    return list(itertools.chain.from_iterable(lists))


def joined(ranks):
    """Return the rows in each of a site's steps, given each rank's batches."""
    return [flat(batches) for batches in zip(*ranks, strict=True)]


def steps_alone(make, program):
    def batches(rank):
        torch.manual_seed(rank * program.seeds_by_rank)
        return list(map(rows_in, make(replace(program, rank=rank))))

    return joined(map(batches, range(program.ranks)))


class Site:
    """The prepared loaders of a site's processes, of which `degree` are tensor-parallel."""

    counts_rows = True  # a step's count of examples is that of the batch's rows

    def __init__(self, make, program, index=0, sites=1, *, degree=1, others=None, **view):
        self.index, self.queue = index, None

        def prepare(process, of_all_ranks):
            rank = process // degree
            torch.manual_seed(10 * index + rank * program.seeds_by_rank)
            run = LoaderRun(
                seed=3, site=index, sites=sites, rank=rank, ranks=program.ranks,
                exchange=lambda ours, is_final: others() if others else (ours,) * sites,
                queue=lambda: self.queue, of_all_ranks=of_all_ranks, **view,
            )  # fmt: skip
            return prepared_loader(make(replace(program, rank=rank)), run, shard=True)

        self.loaders = on_ranks(program.ranks * degree, prepare)

    def batches(self, loader, step=0, last_step=None):
        """Return a rank's batches, from a step to the end of its epoch."""
        batching, batches = loader.batching(), []
        settings = QueueSettings(
            division=Division.of(batching), site=self.index, step=step,
            size=loader.site_batch, last_step=last_step or 2 * batching.epoch_steps, inner_steps=5,
        )  # fmt: skip
        self.queue = StepQueue(settings, lambda _: Grant())
        for batch in itertools.islice(loader, last_step):
            batches.append(rows_in(batch))
            assert loader.count_step() == len(batches[-1]) or not self.counts_rows
            self.queue.advance()
        return batches

    def steps(self, *given, **named):
        return joined(self.batches(loader, *given, **named) for loader in self.loaders)


def trained(make, program, **named):
    """Return the sorted rows that two sites train."""
    return sorted(flat(flat(Site(make, program, n, 2).steps(**named)) for n in range(2)))


def shares_in_thirds(steps, source):
    rows = flat(steps)
    return [
        fmean(map(source, rows[n * len(rows) // 3 : (n + 1) * len(rows) // 3])) for n in range(3)
    ]


def mixing(steps, source):
    """Return the share of pairs within a batch that are of different sources."""
    pairs = (pair for rows in steps for pair in itertools.combinations(map(source, rows), 2))
    return fmean(one != other for one, other in pairs)


@pytest.mark.extended
@pytest.mark.parametrize("kind", PROGRAMS)
def test_a_run_trains_what_its_program_trains_alone(kind, notices):
    make = PROGRAMS[kind]
    for number in range(by_tier(CASES)):
        choose = random.Random(f"{kind} {number}").choice
        ranks, count, batch = (2, 3, 1)[number % 3], choose([1, 2, 3]), choose([3, 4])
        program = Program(0, ranks, batch, *(choose([False, True]) for _ in range(3)))
        single = replace(program, ranks=1, batch=batch * ranks)
        alone = steps_alone(make, single if kind in WHOLE else program)
        if len(alone) % count:  # the run's last step would be dropped or filled
            program = replace(program, drops_last=False)
        sites = [Site(make, program, index, count) for index in range(count)]
        steps = flat(zip(*(site.steps() for site in sites), strict=True))
        case, loader = (program, count), sites[0].loaders[0]

        assert len(flat(steps)) == len(flat(alone)), case
        if kind.startswith("drawn"):  # with replacement, so the rows are equal only in distribution
            assert len({*flat(steps)}) == pytest.approx(len({*flat(alone)}), rel=0.15), case
        else:
            assert Counter(flat(steps)) == Counter(flat(alone)), case
        # The figures of the opening line.
        assert -(-loader.batching().examples // loader.site_batch) == len(alone), case
        assert loader.site_batch * loader.examples_per_place == len(alone[0]), case
        # Four standard deviations between two shuffles, which ranks with one seed do together.
        spread = 0.2 * (1 if program.seeds_by_rank else ranks**0.5)
        for source in SOURCES.values():
            expected = shares_in_thirds(alone, source)
            assert shares_in_thirds(steps, source) == pytest.approx(expected, abs=spread), case
            assert mixing(steps, source) == pytest.approx(mixing(alone, source), abs=0.12), case
    assert not notices.codes


def test_the_programs_have_every_public_sampler_of_pytorch():
    assert {name for name in data.__all__ if name.endswith("Sampler")} <= PROGRAMS.keys()


@pytest.mark.extended
@pytest.mark.parametrize("shuffles", [False, True])
@pytest.mark.parametrize("ends", [(48, 95), (30, 78), (40, 88, 112)])
def test_parts_of_unequal_length_are_trained_once_in_each_epoch(ends, shuffles):
    def make(p):
        return p.over(range((0, *ends)[p.rank], ends[p.rank]))

    program = Program(ranks=len(ends), shuffles=shuffles)
    assert trained(make, program) == trained(make, program, step=6) == list(range(ends[-1]))
    filled = trained(make, replace(program, drops_last=True))
    assert set(filled) == set(range(ends[-1])) and len(filled) == 48 * len(ends)


@pytest.mark.parametrize("kind", ["sliced batches", "subset", "drawn share"])
def test_a_restarted_site_continues_its_parts_in_the_epochs_order(kind):
    site, restarted = (Site(DIVIDED[kind], Program(ranks=2, shuffles=True), 1, 2) for _ in range(2))
    first, second = site.steps(), site.steps(27)
    assert restarted.steps(32) == second[5:] and second != first


@pytest.mark.parametrize("is_recognised", [True, False])
def test_tensor_parallel_ranks_keep_reading_the_same_part(is_recognised):
    def make(p):
        return DIVIDED["subset"](p if is_recognised else replace(p, rank=p.rank // 2, ranks=2))

    degree = 2 if is_recognised else 1
    site = Site(make, Program(ranks=4 // degree, shuffles=True), degree=degree)
    read = [flat(site.batches(loader)) for loader in site.loaders]
    assert read[::2] == read[1::2] and sorted(read[0] + read[2]) == list(range(SIZE))
    assert site.loaders[0].examples_per_place == 2


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["DistributedSampler", "accelerate", "augmented"])
def test_sites_may_have_different_numbers_of_ranks(kind):
    def others():
        return tuple(site.loaders[0].site_data for site in sites)

    sites = [Site(PROGRAMS[kind], Program(ranks=n + 1), n, 3, others=others) for n in range(3)]
    assert sorted(flat(flat(site.steps()) for site in sites)) == list(range(SIZE))


@pytest.mark.parametrize("kind", ["DistributedSampler", "divided by length"])
def test_a_sampler_over_the_ranks_of_all_sites_is_divided_once(kind):
    def rows_of(site):
        def make(p):
            return DIVIDED[kind](replace(p, rank=2 * site + p.rank, ranks=4))

        return flat(Site(make, Program(ranks=2), site, 2).steps())

    assert sorted(rows_of(0) + rows_of(1)) == list(range(SIZE))


def test_parts_are_found_in_examples_of_any_class():
    def make(p):
        examples = [SimpleNamespace(row=row) for row in p.part]
        return DataLoader(
            examples, 4, collate_fn=lambda batch: torch.tensor([x.row for x in batch])
        )

    assert trained(make, Program(ranks=2)) == list(range(SIZE))


@pytest.mark.parametrize("example", [object(), {"image": object(), "mask": 1}])
def test_examples_without_anything_to_compare_give_a_warning(example, notices):
    Site(lambda p: p.over([example] * 8), Program(ranks=2))
    assert notices.codes == ["ranks_not_compared"]


class Streamed(data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        yield from self.rows


UNSIZED = {
    "stream": lambda p: p.over(Streamed(p.part)),
    "same beginning": lambda p: p.over(Streamed([*range(40), *p.part])),
    "read once": lambda p: p.over(Streamed(iter(p.part))),
    "sampler": lambda p: p.loader(Streamed(p.part)),
    "generator as sampler": lambda p: p.loader(row for row in p.part),
    "shards": lambda p: p.over(table().to_iterable_dataset(8).shard(p.ranks, p.rank)),
    "filter": lambda p: p.over(table().to_iterable_dataset(8).filter(lambda x: x["row"] in p.part)),
    "accelerate": lambda p: accelerate().prepare_data_loader(
        p.over(table().to_iterable_dataset(8)), None, p.ranks, p.rank, dispatch_batches=False
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("kind", UNSIZED)
def test_all_parts_of_data_without_a_length_are_trained(kind):
    alone = steps_alone(UNSIZED[kind], Program(ranks=2))
    assert trained(UNSIZED[kind], Program(ranks=2), last_step=len(alone) // 2) == sorted(
        flat(alone)
    )


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["table", "shuffled", "stream", "shards"])
def test_rows_that_a_collate_function_keeps_for_its_rank_are_all_trained(kind):
    def make(p):
        def collate(rows):
            return torch.tensor([row.pop("row") for row in rows[p.rank :: p.ranks]])

        rows = table().to_iterable_dataset(48) if kind == "shards" else table()
        rows = Streamed(rows) if kind == "stream" else rows
        generator = torch.Generator().manual_seed(1)
        return DataLoader(rows, 8, kind == "shuffled", collate_fn=collate, generator=generator)

    read = []
    for index in range(2):
        site = Site(make, Program(ranks=2), index, 2)
        site.counts_rows = False
        read += flat(site.steps(last_step=SIZE // 16))
    assert sorted(read) == list(range(SIZE))


def test_a_collate_function_with_random_numbers_of_its_rank_makes_no_parts(notices):
    def make(p):
        def collate(rows):
            return {"row": torch.tensor(rows), "flips": own.random() < 0.5, "mask": torch.rand(3)}

        own = random.Random(p.rank + 1)
        return DataLoader(p.rows, 4, collate_fn=collate)

    assert trained(make, Program(ranks=2)) == list(range(SIZE)) and not notices.codes


class Endless:
    """A sampler without a length that divides by the attributes of a `DistributedSampler`."""

    def __init__(self, program):
        self.rank, self.num_replicas = program.rank, program.ranks

    def __iter__(self):
        return itertools.cycle(range(self.rank, SIZE, self.num_replicas))


@pytest.mark.parametrize("is_alone", [False, True])
def test_an_endless_sampler_of_a_rank_is_not_divided_again(is_alone):
    site = Site(lambda p: p.loader(Endless(p)), Program(ranks=2), is_alone=is_alone)
    assert sorted(flat(site.steps(last_step=SIZE // 8))) == list(range(SIZE))


def test_a_failed_comparison_leaves_the_programs_generators_as_they_were(notices):
    random.seed(5)
    np.random.seed(5)
    Site(lambda p: p.over(Streamed(None)), Program())
    assert "data_not_compared" in notices.codes
    assert random.random() == random.Random(5).random()
    assert np.random.random() == np.random.RandomState(5).random()
