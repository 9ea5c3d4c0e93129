"""Lets a site download only some shards of a Hugging Face `datasets` or litdata stream.

Running a pipeline on each shard saves downloads, but can change its examples and their mixture. So
a stream is divided by shards only if its source and all stages are listed as safe, and each reader
opens a *group* of as many shards as the program mixes. `web_shards` does the same for WebDataset.
"""

import copy
import itertools
import math
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import Any

from gossamer.core.private import set_private
from gossamer.program.loaders.sampling import seeded
from gossamer.program.loaders.streams import length_of, stages_of, unsplit
from gossamer.program.loaders.user_loader import UserLoader, is_of, shallow_copy

# A shuffle buffer drains at the end of each group. So a group holds this many times the buffer's
# examples, or the buffer's examples plus this many shards, whichever is less.
_MARGIN = 8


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
