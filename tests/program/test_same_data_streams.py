"""Generated programs train the same examples of a stream in a run as alone, in the same mixture.

`STREAM_CASES=700 pytest FILE` tries more programs. Case n is the same program in every tier.
"""

import gc
import itertools
import os
import random
from collections import Counter
from dataclasses import dataclass, replace
from statistics import mean
from unittest import mock

import datasets
import pytest
import webdataset as wds
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.program.loaders.shard_readers import shards_in
from gossamer.program.loaders.user_loader import UserLoader
from harnesses import stream_stages as stages
from harnesses.lockstep_ranks import LockstepRun
from harnesses.stream_stages import EXAMPLES, hub_stream, tar_files
from harnesses.tiers import by_tier

# WebDataset leaves its files to the garbage collector.
pytestmark = pytest.mark.filterwarnings(
    "ignore:unclosed file", "ignore:This DataLoader will create"
)
BATCH = 4
SAFE = {"datasets": stages.DATASETS_SAFE, "webdataset": stages.WEB_SAFE}
OTHER = {"datasets": stages.DATASETS_OTHER, "webdataset": stages.WEB_OTHER}
SUBJECTS = [(library, name) for library in SAFE for name in SAFE[library] | OTHER[library]]
SUBJECTS += [("webdataset", name) for name in stages.WEB_SOURCES]
CASES = max(len(SUBJECTS), by_tier(240))
LMDB = "lmdb_cached LMDBCached"  # needs a package of its own, and cannot be forked


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    yield tmp_path_factory.mktemp("shards")
    gc.collect()


@pytest.fixture(autouse=True)
def _short_samples(monkeypatch):
    """Compare the ranks on a part of the stream, as with data of a real size."""
    monkeypatch.setattr("gossamer.program.loaders.comparison._KEYS_COMPARED", 16)


def numbers(rows):
    return [int(row["n"]) for row in rows]


@dataclass
class Program:
    """A stream, its loader, and the way in which the program divides it over its ranks."""

    library: str
    files: int
    stages: tuple = ()
    source: str = "WebDataset"
    split: str | None = None
    processes: int = 0
    is_rebatched: bool = False

    def loader(self, folder, rank, ranks):
        if self.library == "datasets":
            stream = hub_stream(self.files, self.source == "arrow")
            if self.split in ("files", "rows"):
                stream = stages.DATASETS_SPLITS[self.split](stream, rank, ranks)
        else:
            urls = tar_files(folder, self.files)
            splitter = {"library": wds.split_by_node, None: None}.get(self.split, iter)
            urls = urls[rank::ranks] if self.split == "files" else urls
            stream = stages.WEB_SOURCES[self.source](urls, splitter)
            if self.split == "rows":
                stream = stream.compose(wds.select(lambda row: int(row["n"]) % ranks == rank))
        for name in self.stages:
            stream = (SAFE[self.library] | OTHER[self.library])[name](stream)
        if (self.library, self.split) == ("datasets", "library"):
            stream = stages.DATASETS_SPLITS["library"](stream, rank, ranks)
        if not self.is_rebatched:
            return DataLoader(stream, BATCH, collate_fn=numbers, num_workers=self.processes)
        loader = wds.WebLoader(stream, 2, collate_fn=list, num_workers=self.processes)
        return loader.unlisted().shuffle(4, seed=1).batched(BATCH, numbers)

    def alone(self, folder, ranks):
        """Return each rank's batches in one pass without Gossamer."""
        ranks, parts = ranks if self.split else 1, []
        for rank in range(ranks):
            with mock.patch.dict(os.environ, RANK=str(rank), WORLD_SIZE=str(ranks)):
                parts.append(list(self.loader(folder, rank, ranks)))
        return parts

    def has(self, word):
        return any(word in name for name in (self.source, *self.stages))


def draw(case):
    """Return a program, its sites and their ranks. The first cases try each stage by itself."""
    rng, (library, subject) = random.Random(case), SUBJECTS[case % len(SUBJECTS)]
    is_first, is_web = case < len(SUBJECTS), library == "webdataset"
    program = Program(library, 96 if is_first else rng.choice([6, 12, 48, 96, 96]))
    others = [*SAFE[library]] * 3 + ["shuffle"] * 9 + sorted(OTHER[library].keys() - {LMDB})
    names = [subject, *rng.sample(others, 0 if is_first else rng.randint(1, 2))]
    sources = [*stages.WEB_SOURCES][: 3 if is_first else None] if is_web else ["generator"] * 5
    program.source = rng.choice(sources + ["arrow"] * (not is_web))
    if subject in stages.WEB_SOURCES:
        program.source = names.pop(0)
    program.stages = tuple(dict.fromkeys(rng.sample(names, len(names))))
    program.split = rng.choice([None, "library", "library"] + ["files", "rows"] * (not is_first))
    program.is_rebatched = is_web and rng.random() < 0.3
    sites, ranks = rng.choice([1, 2, 2, 3]), rng.choice([1, 1, 1, 2, 2, 3])
    program.processes = 2 * (sites * ranks <= 3 and rng.random() < 0.1 and subject != LMDB)
    if is_first and case % 6:  # CI has time for few large runs
        return replace(program, processes=0), 2, 1
    return program, sites, ranks


def sources_by_third(batches):
    """Return the share of each of three sources in each third of the batches."""
    sources = [n % EXAMPLES * 3 // EXAMPLES for batch in batches for n in batch]
    thirds = [sources[len(sources) * n // 3 : len(sources) * (n + 1) // 3] for n in range(3)]
    return [third.count(source) / len(third) for third in thirds for source in range(3)]


def files_per_batch(batches, files):
    full = (batch for batch in batches if len(batch) == BATCH)
    return mean(len({n % EXAMPLES * files // EXAMPLES for n in batch}) for batch in full)


def flat(nested):
    return list(itertools.chain(*nested))


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("case", range(int(os.getenv("STREAM_CASES", "0")) or CASES))
def test_a_program_trains_what_it_trains_alone(case, folder, monkeypatch):
    # A loader process's usual turn would be a large part of so small a stream.
    monkeypatch.setattr("gossamer.program.loaders.iterable_loader._CHUNK", BATCH)
    program, sites, ranks = draw(case)
    print(program, f"on {sites} sites of {ranks} ranks")
    if LMDB in program.stages:
        pytest.importorskip("lmdb")
    random.seed(case)
    parts = program.alone(folder, ranks)
    # As with DDP, the rank that has the fewest examples ends the pass.
    steps = min(len(flat(part)) for part in parts) * len(parts) // (BATCH * sites * ranks)
    if not steps:
        pytest.skip("the program alone ends before one step of all sites")
    run = LockstepRun(lambda _, rank: program.loader(folder, rank, ranks), [ranks] * sites)
    trained = flat(run.batches(steps))
    alone = flat(zip(*parts, strict=False))[: len(trained)]

    is_cut_at_random = program.has("unseeded") and OTHER[program.library].keys() & program.stages
    if not (program.has("random") or is_cut_at_random):
        # The run has as many examples as the pass, so it lacks none unless it has another.
        assert len(flat(trained)) == steps * BATCH * sites * ranks
        assert not Counter(flat(trained)) - Counter(flat(flat(parts)))
    is_exact = not (
        run.dealt_shards or program.processes or program.has("unseeded") or program.has("random")
    )
    if is_exact:
        assert trained == alone
    ordered = alone
    if run.dealt_shards and program.source in ("WebDataset: seeded", "WebDataset: detshuffle"):
        # Each number of readers draws another order of shards, and the run has that of one reader.
        ordered = replace(program, processes=0).alone(folder, 1)[0][: len(trained)]
    if not (program.has("random") or is_cut_at_random or program.source == "WebDataset: unseeded"):
        assert sources_by_third(trained) == pytest.approx(sources_by_third(ordered), abs=0.3)
    mixed, expected = (files_per_batch(batches, program.files) for batches in (trained, alone))
    assert mixed == pytest.approx(expected, abs=1)
    assert mixed > 0.8 * expected or not any("shuffle" in name for name in program.stages)


def uncovered(names, *tables):
    covered = {word for table in tables for key in table for word in key.partition(":")[0].split()}
    return {name for name in names if not name.startswith("_")} - covered


def test_each_public_stage_of_datasets_is_covered():
    kind = datasets.IterableDataset
    methods = [name for name in vars(kind) if callable(getattr(kind, name))]
    methods += [name for name in dir(datasets) if name.endswith("_datasets")]
    methods = [name for name in methods if not name.startswith(("from_", "to_", "push_"))]
    no_stages = {"iter", "set_epoch", "state_dict", "load_state_dict"}
    assert uncovered(methods, stages.DATASETS_SAFE, stages.DATASETS_OTHER) == no_stages


def test_each_public_stage_of_webdataset_is_covered():
    helpers = ("autodecode", "cache", "gopen", "handlers", "writer")  # modules without stages
    exported = [
        name
        for name, value in vars(wds).items()
        if callable(value) and not value.__module__.endswith(helpers)
    ]
    names = [*exported, *vars(wds.FluidInterface), *vars(wds.DataPipeline)]
    assert uncovered(names, stages.WEB_SOURCES, stages.WEB_SAFE, stages.WEB_OTHER) == {
        *("WebLoader", "split_by_node"),  # in `Program`
        *("FluidInterface", "PipelineStage", "MockDataset", "getfirst", "transform_with"),
        *("close", "invoke", "iterator", "iterator1", "stage"),
        "MultiShardSample",  # obsolete: its constructor raises an error
    }


@pytest.mark.parametrize("library", SAFE)
@pytest.mark.parametrize(
    ("files", "names", "reason"),
    [
        (96, ("map", "shuffle"), None),
        (6, ("shuffle",), "it has 6"),
        (96, ("shuffle: large",), "of its 96 shards"),
        (96, (": subclass",), "class WithoutFirst"),
        (96, (), "99.0 is not a tested version"),
    ],
)
def test_one_notice_says_why_a_stream_is_read_whole(
    *, library, files, names, reason, folder, notices, monkeypatch
):
    if not names:
        monkeypatch.setattr(f"{library}.__version__", "99.0")
    program = Program(library, files, names, "WebDataset: seeded")
    run = LockstepRun(lambda _, rank: program.loader(folder, rank, 1), [1, 1])
    run.batches(1)
    assert bool(run.dealt_shards) == (reason is None)
    assert [reason in text for text in notices.texts("stream_read_whole")] == [True] * bool(reason)


@pytest.mark.extended
@pytest.mark.parametrize("library", SAFE)
def test_sites_of_different_sizes_share_a_stream_that_the_library_splits(library, folder):
    program = Program(library, 6, ("shuffle",), split="library")
    run = LockstepRun(lambda site, rank: program.loader(folder, rank, 1 + site), [1, 2])
    assert sorted(flat(flat(run.batches(EXAMPLES // (3 * BATCH))))) == list(range(EXAMPLES))


@pytest.mark.extended
@pytest.mark.parametrize("library", SAFE)
@pytest.mark.parametrize("split", ["files", "rows"])
def test_parts_that_the_program_makes_by_hand_are_all_trained(library, split, folder):
    program = Program(library, 96, split=split)
    run = LockstepRun(lambda _, rank: program.loader(folder, rank, 2), [2, 2])
    assert sorted(flat(flat(run.batches(EXAMPLES // (4 * BATCH))))) == list(range(EXAMPLES))
    with pytest.raises(gm.ConfigError, match="ranks"):
        LockstepRun(lambda site, rank: program.loader(folder, rank, 1 + site), [1, 2]).batches(1)


@pytest.mark.extended
@pytest.mark.processes
def test_each_site_gets_the_files_of_all_loader_processes_whatever_its_own_number():
    def make(site, _):
        return DataLoader(hub_stream(2).repeat(2), 32, collate_fn=numbers, num_workers=2 * site)

    steps = LockstepRun(make, [1, 1]).batches(EXAMPLES // 32)
    assert sorted(flat(flat(steps))) == sorted([*range(EXAMPLES)] * 2)
    for batches in zip(*steps, strict=True):
        assert {2 * n // EXAMPLES for n in flat(batches)} == {0, 1}


def test_a_stream_with_a_loaded_position_is_not_divided_by_shards():
    stream = hub_stream(96)
    assert shards_in(UserLoader(DataLoader(stream, BATCH))).obstacle() is None
    stream.load_state_dict(stream.state_dict())
    assert "load_state_dict" in shards_in(UserLoader(DataLoader(stream, BATCH))).obstacle()


def test_a_web_loader_that_cuts_its_epoch_is_not_divided_by_shards(folder):
    loader = wds.WebLoader(stages.WEB_SOURCES["WebDataset"](tar_files(folder, 96), None), BATCH)
    assert shards_in(UserLoader(loader)).obstacle() is None
    assert "with_epoch" in shards_in(UserLoader(loader.with_epoch(5))).obstacle()
