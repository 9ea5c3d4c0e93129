"""Makes a WebDataset pipeline reproducible, and opens its shards singly where that is safe.

WebDataset seeds its shuffles from the clock, and any function can be one of its stages. This module
gives a pipeline the same order at all sites, and lists the stages that are safe on single shards.
"""

import copy
import itertools
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from torch.utils.data import IterableDataset

from gossamer.cluster.process.global_generators import preserved_generators
from gossamer.core.signatures import signature_of
from gossamer.errors import ConfigError
from gossamer.program.loaders.sampling import seeded
from gossamer.program.loaders.shards import Shards
from gossamer.program.loaders.streams import in_turn, length_of, unsplit
from gossamer.program.loaders.user_loader import UserLoader, is_of, shallow_copy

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
