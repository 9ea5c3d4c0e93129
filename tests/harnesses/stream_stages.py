"""Each public stage of `datasets`' streams and of WebDataset, as a part of a generated program.

An example is `{"n": number}`. A stage that depends on an example's position or neighbours adds a
multiple of `EXAMPLES` to the number, so a change of its meaning shows as another example. The words
of a key are the library's names that the entry covers, and after a colon its variant.
"""

import io
import itertools
import random
import tempfile
from functools import cache

import datasets
import webdataset as wds
from datasets.distributed import split_dataset_by_node

EXAMPLES = 192
TYPED = datasets.Features({"n": datasets.Value("int64")})


def _rows(shards):
    return ({"n": n} for shard in shards for n in shard)


@cache
def _source(files, is_arrow):
    if is_arrow:
        return datasets.Dataset.from_dict({"n": range(EXAMPLES)}).to_iterable_dataset(files)
    size = EXAMPLES // files
    shards = [range(first, first + size) for first in range(0, EXAMPLES, size)]
    return datasets.IterableDataset.from_generator(_rows, None, {"shards": shards})


def hub_stream(files, is_arrow=False):
    """Return a `datasets` stream. It is a copy, as iterations keep their state in the stages."""
    return _source(files, is_arrow).shard(1, 0)


@cache
def tar_files(folder, files):
    """Return the paths of WebDataset shards that have all examples."""
    pattern = f"{folder}/{files}-%03d.tar"
    with wds.ShardWriter(pattern, EXAMPLES // files, verbose=0, mtime=1) as writer:
        for n in range(EXAMPLES):
            writer.write({"__key__": str(n), "n": str(n).encode()})
    return [pattern % index for index in range(files)]


def _marked(row, mark):
    return {"n": int(row["n"]) + EXAMPLES * int(mark)}


def _folded(stream):
    return stream.map(
        lambda row: _marked(row, row.get("m") or 0), remove_columns="m", features=TYPED
    )


def _second(files):
    return hub_stream(files).map(lambda row: _marked(row, 1), features=TYPED)


def _interleaved(**options):
    return lambda s: datasets.interleave_datasets([s.cast(TYPED), _second(12)], seed=1, **options)


def _subclassed(stream):
    base = type(stream)
    members = {"__iter__": lambda self: itertools.islice(base.__iter__(self), 1, None)}
    stream.__class__ = type("WithoutFirst", (base,), members | {"__module__": __name__})
    return stream


def _kept(row):
    return int(row["n"]) % 7 > 0


DATASETS_SAFE = {
    "shuffle": lambda s: s.shuffle(1, buffer_size=6),
    "shuffle: large": lambda s: s.shuffle(2, buffer_size=50),
    "map": lambda s: s.map(lambda row: _marked(row, 2)),
    "filter": lambda s: s.filter(_kept),
    "with_format": lambda s: s.with_format("numpy"),
    "cast cast_column": lambda s: s.cast(TYPED).cast_column("n", datasets.Value("int32")),
    "decode": lambda s: s.cast(TYPED).decode(False),
    "rename_column rename_columns": lambda s: s.rename_column("n", "m").rename_columns({"m": "n"}),
    "remove_columns": lambda s: s.map(lambda _: {"m": 0}).remove_columns(["m"]),
    "select_columns": lambda s: s.select_columns("n"),
    "shard": lambda s: s.shard(2, 0, contiguous=False),
    "reshard": lambda s: s.reshard() if hasattr(s, "reshard") else s,
    "repeat": lambda s: s.repeat(2),
}
DATASETS_OTHER = {
    "concatenate_datasets": lambda s: datasets.concatenate_datasets([s.cast(TYPED), _second(6)]),
    "take": lambda s: s.take(130),
    "skip": lambda s: s.skip(7),
    "map: indices": lambda s: s.map(_marked, with_indices=True),
    "map: packing": lambda s: s.map(lambda rows: {"n": rows["n"][1:]}, batched=True, batch_size=9),
    "map: drops": lambda s: s.map(batched=True, batch_size=7, drop_last_batch=True),
    "filter: indices": lambda s: s.filter(lambda _, index: index % 5 > 0, with_indices=True),
    "filter: batched": lambda s: s.filter(
        lambda rows: [n > min(rows["n"]) for n in rows["n"]], batched=True, batch_size=9
    ),
    "add_column": lambda s: _folded(s.add_column("m", range(100 * EXAMPLES))),
    "batch": lambda s: s.batch(3).map(lambda rows: {"n": max(rows["n"])}),
    "interleave_datasets": _interleaved(),
    "interleave_datasets: weights": _interleaved(probabilities=[0.7, 0.3]),
    "interleave_datasets: all": _interleaved(stopping_strategy="all_exhausted"),
    "concatenate_datasets: columns": lambda s: _folded(
        datasets.concatenate_datasets([s, hub_stream(6).take(9).rename_column("n", "m")], axis=1)
    ),
    ": subclass": _subclassed,
}
DATASETS_SPLITS = {
    "library": split_dataset_by_node,
    "files": lambda s, rank, ranks: s.shard(ranks, rank),
    "rows": lambda s, rank, ranks: s.filter(lambda row: row["n"] % ranks == rank),
}


def _pipeline(*sources):
    return lambda urls, split: wds.DataPipeline(
        *(source(urls) for source in sources), split, wds.split_by_worker, wds.tarfile_to_samples()
    )


def _web(**options):
    options = {"shardshuffle": False, "empty_check": False} | options
    return lambda urls, split: wds.WebDataset(urls, nodesplitter=split, **options)


def _fluid(stream):
    """Return a pipeline with the methods of `WebDataset`."""
    return stream if isinstance(stream, wds.FluidInterface) else wds.FluidWrapper(stream)


def _mixed(kind):
    def mix(urls, split):
        halves = [_web()(half, split).shuffle(4) for half in (urls, urls[::-1])]
        return wds.FluidWrapper(kind(halves, longest=True))

    return mix


def _cached_on_disk(stream):
    with tempfile.TemporaryDirectory() as folder:  # the database keeps its files open
        return _fluid(stream).lmdb_cached(folder, 1e7)


def _from_tuple(values):
    return {"n": values[0]}


def _then(*stages):
    return lambda s: s.compose(*stages)


def _fails_once(row):
    return row if int(row["n"]) != EXAMPLES - 40 else 1 / 0


WEB_SOURCES = {
    "WebDataset": _web(),
    "WebDataset: seeded": _web(shardshuffle=200, seed=1),
    "WebDataset: detshuffle": _web(shardshuffle=200, seed=2, detshuffle=True),
    "WebDataset: unseeded": _web(shardshuffle=200),
    "WebDataset: all in each process": _web(workersplitter=None),
    "DataPipeline SimpleShardList split_by_worker tarfile_to_samples": _pipeline(
        wds.SimpleShardList
    ),
    "shardspec non_empty": _pipeline(
        lambda urls: wds.shardspec("::".join(urls)), lambda _: wds.non_empty
    ),
    "tarfile_samples single_node_only": lambda urls, split: wds.DataPipeline(
        wds.SimpleShardList(urls, 5), split or wds.single_node_only, wds.tarfile_samples
    ),
    "ResampledShards: random": lambda urls, split: _web(resampled=True)(urls, split).with_epoch(
        192
    ),
    "resampled: random": _pipeline(wds.SimpleShardList, lambda urls: wds.resampled(len(urls))),
    "repeatedly": lambda urls, split: wds.DataPipeline(
        lambda: wds.repeatedly(_web()(urls, split), 1)
    ),
    "RoundRobin FluidWrapper: unseeded": _mixed(wds.RoundRobin),
    "RandomMix: unseeded": _mixed(wds.RandomMix),
}
WEB_SAFE = {
    "shuffle": lambda s: s.compose(wds.shuffle(4, seed=1)),
    "shuffle: large": lambda s: s.compose(wds.shuffle(50, rng=random.Random(1))),
    "shuffle: unseeded": _then(wds.shuffle(6)),
    "detshuffle": lambda s: s.compose(wds.detshuffle(6)),
    "map": _then(wds.map(lambda row: _marked(row, 2))),
    "map: skips errors": _then(wds.map(_fails_once, wds.ignore_and_continue)),
    "map_dict": _then(wds.map_dict(n=int)),
    "select": _then(wds.select(_kept)),
    "decode": _then(wds.decode(partial=True)),
    "xdecode": _then(wds.map_dict(n=int), wds.xdecode(n=int)),
    "rename rename_keys": _then(wds.rename(m="n"), wds.rename_keys(n="m")),
    "to_tuple map_tuple": _then(wds.to_tuple("n"), wds.map_tuple(int), wds.map(_from_tuple)),
    "extract_keys": _then(wds.extract_keys("n"), wds.map(_from_tuple)),
    "associate": _then(wds.map(dict), wds.associate({})),
    "batched unbatched": _then(wds.batched(5), wds.unbatched()),
    "listed unlisted": lambda s: _fluid(s).listed(5).unlisted(),
    "with_length": lambda s: s.with_length(100 * EXAMPLES, silent=True),
    "repeat": lambda s: s.repeat(2, s.nsamples),
}
WEB_OTHER = {
    "slice": _then(wds.slice(5, None)),
    "with_epoch": lambda s: s.with_epoch(60),
    "rsample: random": _then(wds.rsample(0.8)),
    "info": _then(wds.info(stream=io.StringIO())),
    "log_keys": lambda s: _fluid(s).log_keys(),
    "mcached Cached": lambda s: _fluid(s).mcached(),
    "lmdb_cached LMDBCached": _cached_on_disk,
    "map: stops": _then(wds.map(_fails_once, wds.ignore_and_stop)),
    "batched: shuffled": _then(wds.batched(3), wds.shuffle(9, seed=1), wds.unbatched()),
    "compose append pipelinefilter": _then(
        wds.pipelinefilter(lambda rows: map(_marked, rows, itertools.count()))()
    ),
    ": subclass": _subclassed,
}
