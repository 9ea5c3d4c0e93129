"""Lets a site download only some shards of a `datasets`, litdata or WebDataset stream.

Running a pipeline on each shard saves downloads, but can change its examples and their mixture. So
a stream is divided by shards only if its source and all stages are listed as safe, and each reader
opens a *group* of as many shards as the program mixes.

WebDataset seeds its shuffles from the clock, and any function can be one of its stages. So
`repeatable` gives such a pipeline the same order at all sites.
"""

import copy
import itertools
import math
import random
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from torch.utils.data import IterableDataset

from gossamer.cluster.process.timing.scratch import preserved_generators
from gossamer.core.introspection import signature_of
from gossamer.core.private import set_private
from gossamer.errors import ConfigError
from gossamer.program.loaders.sampling import seeded
from gossamer.program.loaders.streams import in_turn, length_of, stages_of, unsplit
from gossamer.program.loaders.user_loader import UserLoader, is_of, shallow_copy

# A shuffle buffer drains at the end of each group. So a group holds this many times the buffer's
# examples, or the buffer's examples plus this many shards, whichever is less.
_MARGIN = 8
_SHUFFLES = ("_shuffle", "detshuffle")
_SPLITTERS = ("single_node_only", "split_by_node", "split_by_worker")
_OPENERS = ("StreamingOpen", "FileCache", "tarfile_samples")
_MAPS = ("_map", "_map_dict", "_map_tuple", "_to_tuple", "_rename")
_ON_BATCHES = ("_unbatched", "_unlisted", *_MAPS)
_ON_EXAMPLES = (
    *("tar_file_expander", "group_by_keys", "check_empty", "_select", "_decode", "_xdecode"),
    *("_associate", "_rename_keys", "_extract_keys", "_batched", *_MAPS, *_SHUFFLES),
)
_HANDLERS = ("reraise_exception", "ignore_and_continue", "warn_and_continue")
_DRAWN = range(128, 1_000_001)  # nearly all seeds that `WebDataset` draws if it is given none


class Shards(ABC):
    """An adapter that reads a library's stream as `count` independent groups of shards.

    Attributes:
        batch, examples: the examples in a rank's batch, and in an epoch if that is known.
        buffer, interleaved: the examples in the shuffle buffers, and the shards that feed them.
        is_shuffled: the program shuffles the shards.
        is_in_order: the groups' indices already follow the program's order of shards.
        is_split: WebDataset or litdata gives each rank different shards, which `open` does not.
    """

    library: str
    tested: tuple[str, ...]  # the library's versions
    examples: int | None
    count, in_group, buffer, interleaved = 0, 1, 0, 1
    is_shuffled = is_in_order = is_split = False

    def __init__(self, user: UserLoader) -> None:
        self.batch, self._stream, self._collate = user.batch, user.dataset, user.loader.collate_fn
        self._user, self._is_batched = user, user.loader.batch_sampler is not None

    def obstacle(self) -> str | None:
        """Return why the stream's pipeline must not run on single shards; None if it may."""
        version = getattr(sys.modules[self.library], "__version__", "")
        if not any(f"{version}.".startswith(f"{tested}.") for tested in self.tested):
            return f"{self.library} {version} is not a tested version ({', '.join(self.tested)})"
        part = next(self._unsafe_parts(), None)
        if not type(self._stream).__module__.startswith(f"{self.library}."):
            part = f"class {type(self._stream).__name__}"
        iterated_by = type(self._user.loader).__iter__.__module__.partition(".")[0]
        if self._user.is_wrapped or iterated_by not in ("torch", "torchdata", "litdata"):
            part = f"loader {type(self._user.given).__name__}"
        return part and f"its {part} may yield different examples if the shards are read separately"

    def group_size(self) -> int:
        """Return how many shards a reader must open together to keep the stream's shuffling.

        This reads the start of one shard, to estimate the shards' length.
        """
        seeded(None, 0)  # so that all sites count the same after a random filter
        shards = (self.open(index, 0) for index in range(self.count if self.buffer else 0))
        lengths = (sum(1 for _ in itertools.islice(s, _MARGIN * self.buffer)) for s in shards)
        in_buffer = self.buffer / next(filter(None, lengths), math.inf)
        return max(self.interleaved, math.ceil(min(_MARGIN * in_buffer, _MARGIN + in_buffer)))

    def form_groups(self, groups: int, processes: int) -> None:
        """Set `count`, the number of shard groups, to `groups`.

        A subclass sets fewer if the program's batches mix the output of several loader workers.
        """
        self.count = groups

    def collate(self, examples: list[Any]) -> Any:
        """Return the batch of these examples."""
        return self._collate(examples if self._is_batched else examples[0])

    def finish(self, batch: Any) -> Any:
        """Apply the pipeline's last stages, which run in the main process, to a batch."""
        return batch

    @abstractmethod
    def open(self, index: int, seed: int) -> Iterable[Any]:
        """Return the examples of shard group `index`, in an order that depends only on `seed`."""

    @abstractmethod
    def names(self) -> list[Any]:
        """Return values that identify the shards, such as their URLs, without downloading any."""

    @abstractmethod
    def _unsafe_parts(self) -> Iterator[str]:
        """Yield the names of pipeline stages and arguments not known to be safe on one shard."""


def _kind(stage: Any) -> str:
    """Return the short name of a stage of `datasets`, or the full name of another class."""
    name = f"{type(stage).__module__}.{type(stage).__name__}"
    return name.removeprefix("datasets.iterable_dataset.").removesuffix("ExamplesIterable")


def _without_repeat(stage: Any) -> Any:
    """Return a `datasets` pipeline without `repeat` stages, as the run repeats the data."""
    if hasattr(stage, "ex_iterable"):
        stage = copy.copy(stage)
        stage.ex_iterable = _without_repeat(stage.ex_iterable)
    return stage.ex_iterable if _kind(stage) == "Repeat" else stage


class DatasetsShards(Shards):
    """The shards of a `datasets.IterableDataset`."""

    library, tested = "datasets", ("4.0", "4.8", "5.0", "5.1", "5.2", "5.3")

    def __init__(self, user: UserLoader) -> None:
        super().__init__(user)
        stream = self._stream = unsplit(user.dataset)
        stages = self._stages = list(stages_of(stream._ex_iterable))
        set_private(stream, "_ex_iterable", _without_repeat(stream._ex_iterable))
        self.count, self.examples = getattr(stream, "num_shards", 0), length_of(stream)
        self.buffer = sum(getattr(stage, "buffer_size", 0) for stage in stages)
        self.interleaved = math.prod(getattr(stage, "max_input_shards", 1) for stage in stages)
        self.is_shuffled = self.buffer > 0
        self.is_in_order = not getattr(stream, "_shuffling", None)  # 4.0 shuffles as it iterates

    def _unsafe_parts(self) -> Iterator[str]:
        if self._stream._starting_state_dict:
            yield "`load_state_dict`"
        is_mixed = False  # a later stage shuffles; the stages are listed from last to first
        for stage in self._stages:
            match kind := _kind(stage):
                case "" | "Arrow" | "Formatted" | "SelectColumnsIterable":  # the first are sources
                    pass
                case "Mapped" | "Filtered" | "RebatchedArrow":
                    for argument in ("batched", "with_indices", "drop_last_batch"):
                        if getattr(stage, argument, False):
                            yield f"`map` or `filter` with `{argument}=True`"
                case "BufferShuffled" | "InterleavedShards":
                    is_mixed = True
                case "Repeat" if not is_mixed and stage.num_times != 0:
                    pass
                case _:
                    yield "interleaving" if "Cycling" in kind else f"stage {kind}"

    def open(self, index: int, seed: int) -> Any:
        # An interleaving shuffle reads evenly spaced shards together, so its groups are strided.
        is_contiguous = self.is_in_order and self.interleaved == 1
        group = self._stream.shard(self.count, index, contiguous=is_contiguous)
        group.set_epoch(seed)
        return group

    def names(self) -> list[Any]:
        return [
            source.data.slice(0, 1).to_pydict() if is_of(source, "datasets", "Dataset") else source
            for stage in self._stages
            for sources in getattr(stage, "kwargs", {}).values()
            if isinstance(sources, list)
            for source in sources
        ]


class LitShards(Shards):
    """The chunks of a litdata stream, as shards; litdata mixes examples only within a chunk."""

    library, tested = "litdata", ("0.2.78",)

    def __init__(self, user: UserLoader) -> None:
        super().__init__(user)
        stream = self._stream
        if user.of_library is not None:  # its wrapper packs batches for its own iterator
            self._collate = getattr(self._collate, "collate_fn", self._collate)
        # An item loader keeps open files by their numbers, which each shard counts from 0.
        self._item_loader = copy.deepcopy(getattr(stream, "item_loader", None))
        sources = getattr(stream, "_datasets", [stream])
        chunks = [chunk for part in sources for chunk in getattr(part, "region_of_interest", ())]
        self.count, self.is_shuffled = len(chunks), getattr(stream, "shuffle", False)
        self.is_in_order, self.is_split = not self.is_shuffled, True
        self.examples = length_of(stream) and int(sum(end - start for start, end in chunks))

    def _unsafe_parts(self) -> Iterator[str]:
        if type(self._stream).__name__ != "StreamingDataset":
            yield f"class {type(self._stream).__name__}"
        elif self._stream._state_dict:
            yield "`load_state_dict`"

    def open(self, index: int, seed: int) -> Any:
        chunk = shallow_copy(self._stream)
        for name, value in {
            "subsampled_files": [chunk.subsampled_files[index]],
            "region_of_interest": [chunk.region_of_interest[index]],
            "distributed_env": type(chunk.distributed_env)(1, 0, 1),
            "item_loader": copy.deepcopy(self._item_loader),
            "seed": seed,
            "drop_last": False,
            **dict.fromkeys(("num_workers", "batch_size", "current_epoch"), 1),
            **dict.fromkeys(("cache", "shuffler")),
        }.items():
            set_private(chunk, name, value)
        return chunk

    def names(self) -> list[Any]:
        return [(self._stream.subsampled_files, self._stream.region_of_interest)]


def _name(stage: Any) -> str:
    """Return the name of a stage's function or class; with its module unless it is WebDataset's."""
    named = stage.f if is_of(stage, "webdataset.filters", "FilterFunction") else stage
    named = named if hasattr(named, "__name__") else type(named)
    module = str(named.__module__)
    return str(named.__name__) if module.startswith("webdataset.") else f"{module}.{named.__name__}"


def _arguments(stage: Any) -> dict[str, Any]:
    """Return the arguments of a built-in WebDataset stage by name, without its input iterator."""
    if not hasattr(stage, "f"):
        return dict(vars(stage))
    bound = signature_of(stage.f).bind(None, *stage.args, **stage.kw)
    bound.apply_defaults()
    return dict(list(bound.arguments.items())[1:])


def _flat(pipeline: Any) -> list[Any]:
    """Return a pipeline's stages, with a nested pipeline at its start expanded."""
    first, *rest = pipeline.pipeline
    is_nested = _name(first) in ("DataPipeline", "WebDataset") and first.nsamples <= 0
    return [*(_flat(first) if is_nested else [first]), *rest]


def _through(stages: Sequence[Any], items: Iterable[Any]) -> Iterator[Any]:
    for stage in stages:
        items = getattr(stage, "run", stage)(iter(items))
    return iter(items)


def _globally_seeded(shuffle: Any, items: Iterator[Any]) -> Any:
    return shuffle.f(items, **_arguments(shuffle) | {"seed": random.getrandbits(64)})


def _global_seed(of_rank: Callable[[], int]) -> int:
    return random.getrandbits(30) + of_rank()


def repeatable(part: Any, *, is_whole: bool = False) -> Any:
    """Return a copy of a stream whose WebDataset stages take their seeds from the global RNG.

    Its order is then reproducible. `part` may be any stream, or a single stage.

    Args:
        is_whole: also remove the library's division over ranks.
    """
    if _name(part) == "_shuffle" and _arguments(part)["seed"] is _arguments(part)["rng"] is None:
        return partial(_globally_seeded, part)
    if not isinstance(part, IterableDataset):
        return copy.deepcopy(part) if _name(part) in _SHUFFLES else part
    part = unsplit(part) if is_whole else shallow_copy(part)
    if is_of(part, "webdataset", "DataPipeline"):
        dropped = ["single_node_only", "split_by_node"] if is_whole else ["single_node_only"]
        stages = [stage for stage in part.pipeline if _name(stage) not in dropped]
        part.pipeline = [repeatable(stage, is_whole=is_whole) for stage in stages]
        is_cut = "itertools.islice" in map(_name, stages)  # then the seed decides what is held out
        for stage in part.pipeline if getattr(part, "seed", 0) in _DRAWN and not is_cut else ():
            settings = getattr(stage, "kw", vars(stage)) if _name(stage) in _SHUFFLES else {}
            if settings.get("seed") == part.seed:
                settings["seed"] = 0
    elif _name(part) == "ResampledShards" and not part.deterministic:
        part.deterministic = True
        part.worker_seed = partial(_global_seed, int if is_whole else part.worker_seed)
    elif "webdataset" in sys.modules:  # a mixture or a wrapper may hold pipelines
        for name, held in vars(part).items():
            if type(held) in (list, tuple) and held and isinstance(held[0], IterableDataset):
                vars(part)[name] = type(held)(map(repeatable, held))
            elif isinstance(held, IterableDataset):
                vars(part)[name] = repeatable(held)
    return part


class WebShards(Shards):
    """Reads a WebDataset pipeline by groups of shards.

    The stages of the dataset, its `DataLoader` and any `WebLoader` form one list, which is split at
    the last batching stage into stages that read examples, that collate, and that finish a batch.
    """

    library, tested = "webdataset", ("1.0",)

    def __init__(self, user: UserLoader) -> None:
        super().__init__(user)
        filters = sys.modules["webdataset"].filters
        self._source, *stages = _flat(self._stream)
        opener = next((n for n, stage in enumerate(stages) if _name(stage) in _OPENERS), 0)
        self._on_urls, stages = stages[:opener], stages[opener:]
        batched = filters.batched(self.batch, self._collate)
        stages.append(batched if self._is_batched else filters.map(self._collate))
        self._in_processes, self._processes = len(stages), 1
        stages += getattr(user.of_library, "pipeline", [])[1:]
        cut = max((n for n, stage in enumerate(stages) if _name(stage) not in _MAPS), default=0)
        is_batched = _name(stages[cut]) == "_batched"
        self.batch = _arguments(stages[cut])["batchsize"] if is_batched else 1
        end = max(cut + 1, self._in_processes)
        cut += not is_batched  # otherwise each item counts as a batch
        self._reading, self._batching, self._finishing = stages[:cut], stages[cut:end], stages[end:]
        self.buffer = sum(_arguments(s)["bufsize"] for s in stages if _name(s) in _SHUFFLES)
        self._is_resampled = _name(self._source) == "ResampledShards"
        self._is_resampled = self._is_resampled and not self._source.deterministic
        self.is_split = self._is_resampled or "split_by_node" in map(_name, _flat(self._stream))
        listed = list(getattr(self._source, "urls", ()))
        self._urls = listed if self.obstacle() else self._ordered_urls()
        self.count, self.is_shuffled, self.is_in_order = len(listed), self._urls != listed, True
        self.examples = self._declared_examples(user)

    def _unsafe_parts(self) -> Iterator[str]:
        before, loader = [*map(_name, self._on_urls)], self._user.of_library or self._stream
        if not (self._is_resampled and self._source.nshards == sys.maxsize):
            if _name(self._source) != "SimpleShardList":
                yield f"source {_name(self._source)}"
            if max(self._stream.nsamples, loader.nsamples) > 0:
                yield "`with_epoch`"
            if "split_by_worker" not in before and self._user.loader.num_workers > 1:
                yield "lack of `split_by_worker`"
        if "." in _name(loader):
            yield f"class {_name(loader)}"
        for name in before:
            if name not in _SPLITTERS + _SHUFFLES or before.count(name) > 1:
                yield f"stage {name}"
        allowed: tuple[str, ...] = _OPENERS
        for stage in self._reading + self._batching + self._finishing:
            if (name := _name(stage)) not in allowed:
                yield f"stage {name.strip('_')}"
            elif (handler := _arguments(stage).get("handler")) and _name(handler) not in _HANDLERS:
                yield f"handler {_name(handler)}"
            if name not in _MAPS:
                allowed = _ON_BATCHES if name == "_batched" else _ON_EXAMPLES

    def _ordered_urls(self) -> list[str]:
        """Return the shards' URLs in the order of the program's first pass."""
        if self._is_resampled:
            return random.Random(0).sample(self._source.urls, len(self._source.urls))
        source, *stages = _flat(repeatable(self._stream, is_whole=True))
        stages = [*itertools.takewhile(lambda stage: _name(stage) not in _OPENERS, stages)]
        with preserved_generators():
            return [shard["url"] for shard in _through(stages, seeded(source, 0))]

    def _declared_examples(self, user: UserLoader) -> int | None:
        """Return the examples in an epoch as set by `with_length` or `with_epoch`; else None."""
        outer, stream = user.of_library, self._stream
        if outer is not None and (batches := length_of(outer) or max(0, outer.nsamples)):
            return batches * self.batch
        items = length_of(stream) or max(0, stream.nsamples) * max(1, user.loader.num_workers)
        sizes = [_arguments(s)["batchsize"] for s in _flat(stream) if _name(s) == "_batched"]
        return items * (sizes or [1])[-1] or None

    def form_groups(self, groups: int, processes: int) -> None:
        if self._reading[self._in_processes :]:
            self._processes = min(groups, max(1, processes))
        self.count = groups // self._processes

    def open(self, index: int, seed: int) -> Iterable[Any]:
        stages = list(map(self._for_group, self._reading, itertools.count(seed)))
        start, stop = (len(self._urls) * n // self.count for n in (index, index + 1))
        sources, cut = [{"url": url} for url in self._urls[start:stop]], self._in_processes
        step = self._processes
        parts = [_through(stages[:cut], sources[first::step]) for first in range(step)]
        return _through(stages[cut:], in_turn(parts))

    def _for_group(self, stage: Any, seed: int) -> Any:
        """Adapt a stage to one group of shards: shuffle by `seed`, and keep a short last batch."""
        # Shards are mixed only by a full buffer, and it begins empty with each group.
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
        return _only_batch(self._batching, examples)

    def finish(self, batch: Any) -> Any:
        return _only_batch(self._finishing, [batch])


def _only_batch(stages: Sequence[Any], items: list[Any]) -> Any:
    for batch in _through(stages, items):
        return batch
    raise ConfigError(
        "run.prepare: a `map` of this WebDataset has dropped a whole batch; drop examples "
        "before `batched`"
    )
