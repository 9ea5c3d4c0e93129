"""The shards of a stream of `datasets`, WebDataset or litdata: their number, and how one opens."""

from __future__ import annotations

import copy
import inspect
import itertools
import random
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from gossamer.cluster.join.loaders.sorted_shards import sorting_field
from gossamer.cluster.join.loaders.streams import length_of, stages_of
from gossamer.cluster.join.loaders.user_loader import UserLoader, is_of
from gossamer.errors import ConfigError

_GROUPS_LEAST = 64  # that remain when shards are opened together, for a shuffle to mix them
_SORTED_GROUPS_LEAST = 8  # with fewer, the readers would share them and take turns
_SHUFFLES = ("_shuffle", "detshuffle")
_SPLITTERS = ("single_node_only", "split_by_node", "split_by_worker")
_MAPS = ("_map", "_map_dict", "_map_tuple", "_to_tuple", "_rename")  # one result for each item


class Shards(ABC):
    """A stream that can be read shard by shard.

    Attributes:
        count: 0 if this stream's examples would change by that.
        batch, examples: in a rank's batch; in the stream, if that is known.
        is_shuffled: each pass takes the shards in another order.
    """

    count: int
    examples: int | None
    is_shuffled: bool

    def __init__(self, user: UserLoader) -> None:
        self.batch, self._stream, self._collate = user.batch, user.dataset, user.loader.collate_fn
        self._is_batched = user.loader.batch_sampler is not None

    @abstractmethod
    def open(self, index: int, seed: int) -> Iterable[Any]:
        """Return a shard's examples, in an order that depends only on the seed."""

    @abstractmethod
    def names(self) -> list[Any]:
        """Return what tells the shards apart, without a download."""

    def keep_mixing(self) -> str | None:
        """Join sorted shards that the program's shuffle mixes, and return the field they differ in.

        This lowers `count`, perhaps to 0. Shards that are alike stay apart, which saves downloads.
        """
        return None

    def collate(self, examples: list[Any]) -> Any:
        """Return the batch of these examples."""
        return self._collate(examples if self._is_batched else examples[0])

    def finish(self, batch: Any) -> Any:
        """Return a batch after what the user's loader does to it in the loop's process."""
        return batch


def shards_in(user: UserLoader) -> Shards | None:
    """Return the shards of a loader's stream; None if it has to be read as a whole."""
    stream, found = user.dataset, None
    if user.is_wrapped or _iterated_by(user.loader) not in ("torch", "torchdata", "litdata"):
        return None  # it may change the batches
    kinds: list[tuple[str, str, type[_DatasetsShards | _WebShards | _LitShards]]] = [
        ("datasets", "IterableDataset", _DatasetsShards),
        ("webdataset", "DataPipeline", _WebShards),
        ("litdata", "StreamingDataset", _LitShards),
        ("litdata", "CombinedStreamingDataset", _LitShards),
    ]
    for library, name, kind in kinds:
        if is_of(stream, library, name) and library in (_iterated_by(stream), "litdata"):
            found = kind(user)
    return found if found and found.count else None


def _iterated_by(iterable: Iterable[Any]) -> str:
    """Return the package of an object's `__iter__`, which a subclass may have replaced."""
    return type(iterable).__iter__.__module__.partition(".")[0]


def _name(stage: Any) -> str:
    """Return the name of a stage's function or class."""
    return getattr(getattr(stage, "f", stage), "__name__", type(stage).__name__)


def _once(stage: Any) -> Any:
    """Return a stage of a `datasets` stream without `repeat`, which the run's passes replace."""
    if _name(stage) == "RepeatExamplesIterable":
        return _once(stage.ex_iterable)
    if hasattr(stage, "ex_iterable"):
        stage = copy.copy(stage)
        stage.ex_iterable = _once(stage.ex_iterable)
    return stage


def _shards_in_buffer(shard: Iterable[Any], buffer: int) -> int:
    """Return how many such shards a shuffle's buffer holds examples of."""
    return 1 + buffer // sum(1 for _ in itertools.islice(shard, buffer + 1))


class _DatasetsShards(Shards):
    def __init__(self, user: UserLoader) -> None:
        super().__init__(user)
        stream = self._stream = copy.copy(self._stream)
        stream._distributed = None  # replaced, as a DistributedSampler is
        stream._ex_iterable = _once(stream._ex_iterable)
        stages = list(stages_of(stream._ex_iterable))
        kinds = {_name(stage).removesuffix("ExamplesIterable") for stage in stages}
        self.examples, self.is_shuffled = length_of(stream), "BufferShuffled" in kinds
        count = getattr(stream, "num_shards", 0)
        mixed = self._mixed = max(getattr(stage, "max_input_shards", 1) for stage in stages)
        # `take` and `skip` would cut each shard, and so let held-out examples in.
        is_divisible = count > 1 and not kinds & {"Take", "Skip", "Repeat"}
        self.count = is_divisible * count // max(1, min(mixed, count // _GROUPS_LEAST))

    def keep_mixing(self) -> str | None:
        stages = list(stages_of(self._stream._ex_iterable))
        source = next(stage for stage in stages if not hasattr(stage, "ex_iterable"))
        count = self._stream.num_shards

        def rows_of(index: int) -> Iterator[Any]:
            return (row for _, row in source.shard_data_sources(count, index))

        if (field := sorting_field(rows_of, count)) is None:
            return None
        buffer = max(getattr(stage, "buffer_size", 0) for stage in stages)
        groups = count // max(self._mixed, _shards_in_buffer(rows_of(0), buffer))
        if groups >= self.count:
            return None
        self.count = groups if groups >= _SORTED_GROUPS_LEAST else 0
        return field

    def open(self, index: int, seed: int) -> Any:
        shard = self._stream.shard(num_shards=self.count, index=index, contiguous=False)
        shard.set_epoch(seed)
        return shard

    def names(self) -> list[Any]:
        return [
            source.data.slice(0, 1).to_pydict() if is_of(source, "datasets", "Dataset") else source
            for stage in stages_of(self._stream._ex_iterable)
            for sources in getattr(stage, "kwargs", {}).values()
            if isinstance(sources, list)
            for source in sources
        ]


def _arguments(stage: Any) -> dict[str, Any]:
    """Return the arguments of a WebDataset filter by name, without the data."""
    bound = inspect.signature(stage.f).bind(None, *stage.args, **stage.kw)
    bound.apply_defaults()
    return dict(list(bound.arguments.items())[1:])


def _keeps_rows(stage: Any) -> bool:
    """Return whether a WebDataset stage gives the rows as they are stored, at most decoded."""
    if _name(stage) == "_map":
        return is_of(_arguments(stage)["f"], "webdataset", "Decoder")
    return _name(stage) not in (*_MAPS, "_batched")


def _flat(pipeline: Any) -> list[Any]:
    first, *rest = pipeline.pipeline
    return [*(_flat(first) if is_of(first, "webdataset", "DataPipeline") else [first]), *rest]


def _through(stages: Sequence[Any], items: Iterable[Any]) -> Iterator[Any]:
    for stage in stages:
        items = getattr(stage, "run", stage)(iter(items))
    return iter(items)


class _WebShards(Shards):
    """The stages of the dataset, its loader and a `WebLoader`, cut where batches are last made."""

    def __init__(self, user: UserLoader) -> None:
        super().__init__(user)
        filters = sys.modules["webdataset"].filters
        source, *stages = _flat(self._stream)
        kinds = [_name(stage) for stage in stages]
        self.is_shuffled = _name(source) == "ResampledShards" or "shuffle" in "".join(kinds)
        opener = next((n for n, k in enumerate(kinds) if k in ("StreamingOpen", "FileCache")), 0)
        first = opener if is_of(self._stream, "webdataset", "WebDataset") else 0
        stages = [stage for stage in stages[first:] if _name(stage) not in _SPLITTERS]
        batched = filters.batched(self.batch, self._collate)
        stages.append(batched if self._is_batched else filters.map(self._collate))
        in_processes = len(stages)
        stages += getattr(user.of_library, "pipeline", [])[1:]
        cut = max((n for n, stage in enumerate(stages) if _name(stage) not in _MAPS), default=0)
        is_batched = _name(stages[cut]) == "_batched"
        self.batch = _arguments(stages[cut])["batchsize"] if is_batched else 1
        end = max(cut + 1, in_processes)
        cut += not is_batched  # otherwise each item counts as a batch
        self._reading, self._batching, self._finishing = stages[:cut], stages[cut:end], stages[end:]
        self._urls = list(getattr(source, "urls", ()))
        self.count = 0 if "islice" in map(_name, stages) else len(self._urls)
        self.examples = self._declared_examples(user)

    def _declared_examples(self, user: UserLoader) -> int | None:
        """Return the examples that `with_length` or `with_epoch` gives an epoch."""
        outer, stream = user.of_library, self._stream
        if outer is not None and (batches := length_of(outer) or max(0, outer.nsamples)):
            return batches * self.batch
        items = length_of(stream) or max(0, stream.nsamples) * max(1, user.loader.num_workers)
        sizes = [_arguments(s)["batchsize"] for s in _flat(stream) if _name(s) == "_batched"]
        return items * (sizes or [1])[-1] or None

    def keep_mixing(self) -> str | None:
        buffers = [
            stage.bufsize if _name(stage) == "detshuffle" else _arguments(stage)["bufsize"]
            for stage in self._reading
            if _name(stage) in _SHUFFLES
        ]
        unshuffled = [s for s in self._reading if _name(s) not in (*_SHUFFLES, "check_empty")]
        # The program's maps may be costly or random, and all sites have to find the same.
        stages = [*itertools.takewhile(_keeps_rows, unshuffled)]

        def rows_of(index: int) -> Iterator[Any]:
            return _through(stages, [{"url": self._urls[index]}])

        field = sorting_field(rows_of, self.count) if buffers else None
        if field is None or (mixed := _shards_in_buffer(rows_of(0), sum(buffers))) == 1:
            return None
        self.count = max(1, self.count // mixed)
        return field

    def open(self, index: int, seed: int) -> Iterable[Any]:
        stages = [self._for_shard(stage, seed + n) for n, stage in enumerate(self._reading)]
        sources = [{"url": url} for url in self._urls[index :: self.count]]
        random.Random(seed).shuffle(sources)
        return _through(stages, sources)

    def _for_shard(self, stage: Any, seed: int) -> Any:
        """Return a stage that shuffles by the seed, and drops nothing at a shard's end."""
        # Sorted shards are mixed only by a full buffer, and it begins empty with each group.
        filled = {"initial": sys.maxsize} if self.count < len(self._urls) else {}
        match _name(stage):
            case "_shuffle":
                return partial(stage.f, **_arguments(stage) | filled | {"rng": None, "seed": seed})
            case "detshuffle":
                return type(stage)(stage.bufsize, filled.get("initial", stage.initial), seed)
            case "_batched":
                return partial(stage.f, **_arguments(stage) | {"partial": True})
            case "check_empty":
                return iter
        return stage

    def names(self) -> list[Any]:
        return self._urls

    def collate(self, examples: list[Any]) -> Any:
        return self._one(self._batching, examples)

    def finish(self, batch: Any) -> Any:
        return self._one(self._finishing, [batch])

    def _one(self, stages: Sequence[Any], items: list[Any]) -> Any:
        for batch in _through(stages, items):
            return batch
        raise ConfigError(
            "run.prepare: a `map` of this WebDataset has dropped a whole batch; drop examples "
            "before `batched`"
        )


class _LitShards(Shards):
    """A shard is a chunk; of a combined dataset, the same fraction of each dataset's chunks."""

    def __init__(self, user: UserLoader) -> None:
        super().__init__(user)
        if user.of_library is not None:  # its wrapper packs batches for its own iterator
            self._collate = getattr(self._collate, "collate_fn", self._collate)
        sources = self._sources = getattr(self._stream, "_datasets", [self._stream])
        self.count = min(len(getattr(source, "subsampled_files", ())) for source in sources)
        if any("repeat" in policy for policy in getattr(self._stream, "_exhaustion_policies", ())):
            self.count = 0  # a shard would never end
        if self.count:
            # An item loader keeps open files by their numbers, which each shard counts from 0.
            self._item_loaders = [copy.deepcopy(source.item_loader) for source in sources]
            self.is_shuffled = any(source.shuffle for source in sources)
            sizes = (end - start for source in sources for start, end in source.region_of_interest)
            self.examples = length_of(self._stream) and int(sum(sizes))

    def open(self, index: int, seed: int) -> Any:
        parts = [self._part(source, index, seed) for source in self._sources]
        if not hasattr(self._stream, "_datasets"):
            return parts[0]
        combined = copy.copy(self._stream)
        vars(combined).update(_datasets=parts, _seed=seed, _world_size=1, _global_rank=0)
        vars(combined).update(_use_streaming_dataloader=False, _num_samples_yielded=None)
        return combined

    def _part(self, source: Any, index: int, seed: int) -> Any:
        part = copy.copy(source)
        vars(part).update(
            subsampled_files=source.subsampled_files[index :: self.count],
            region_of_interest=source.region_of_interest[index :: self.count],
            distributed_env=type(source.distributed_env)(1, 0, 1),
            item_loader=copy.deepcopy(self._item_loaders[self._sources.index(source)]),
            seed=seed,
            drop_last=False,
            **dict.fromkeys(("num_workers", "batch_size", "current_epoch"), 1),
            **dict.fromkeys(("cache", "shuffler", "_state_dict", "_precomputed_plan")),
        )
        return part

    def names(self) -> list[Any]:
        return [(source.subsampled_files, source.region_of_interest) for source in self._sources]
