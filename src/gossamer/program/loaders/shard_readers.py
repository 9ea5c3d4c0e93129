"""Lets the run, and not a stream's library, decide which loader worker reads which shard.

Each *reader* (a loader worker, or the rank itself if it has none) is sent the positions to read,
and reports where shards end, which is not known in advance.
"""

import copy
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, Dataset, get_worker_info
from torch.utils.data._utils import worker as loader_process

from gossamer.cluster.process.timing.scratch import preserved_generators
from gossamer.core.private import set_private
from gossamer.errors import ConfigError
from gossamer.program.loaders.shards import DatasetsShards, LitShards, Shards, WebShards
from gossamer.program.loaders.user_loader import UserLoader, is_of
from gossamer.runtime.order.ranges import NONE, Ranges
from gossamer.runtime.order.stream_places import SLOT, rest_of_slot, slot_of

_SETTINGS = ("prefetch_factor", "multiprocessing_context", "pin_memory", "timeout")


class _Result(NamedTuple):
    """A reader's answer to a request for positions in a sharded stream.

    Attributes:
        found: the requested positions that have an example.
        content: their batch, or a list of the examples if they are too few for one.
        ends: the first position beyond each shard that has ended.
    """

    found: Ranges
    content: Any
    ends: list[int]


class _Reader(Dataset[_Result]):
    """A dataset indexed by stream positions, which reads sequentially within the open shard.

    It opens a shard anew when a position lies in another shard, or before the current position.
    """

    def __init__(self, shards: Shards, choose: Callable[[int], tuple[int, int]]) -> None:
        self._shards, self._choose = shards, choose
        self._examples: Iterator[Any] = iter(())
        self._place = 0
        self._head: list[Any] = []  # the example at `_place`; reading ahead shows the end in time

    def __getitem__(self, places: Ranges) -> _Result:
        examples, ends = [], set()
        for place in places:
            if place != self._place:
                self._seek(place)
            examples += self._head
            self._advance()
            if not self._head:
                ends.add(self._place)
        found = places - Ranges.union(map(rest_of_slot, ends))
        is_whole = len(examples) == self._shards.batch
        content = self._shards.collate(examples) if is_whole else examples
        return _Result(found, content, [*ends])

    def _seek(self, place: int) -> None:
        if place // SLOT != self._place // SLOT or place < self._place:
            self._examples = iter(self._shards.open(*self._choose(slot_of(place))))
            self._place, self._head = place - place % SLOT, self._next()
        if self._head and self._place < place:
            with preserved_generators():
                while self._head and self._place < place:
                    self._advance()

    def _advance(self) -> None:
        if self._head:
            self._place, self._head = self._place + 1, self._next()

    def _next(self) -> list[Any]:
        try:  # not `islice`: litdata's iterator begins again at each `iter`
            return [next(self._examples)]
        except StopIteration:
            return []


def shards_in(user: UserLoader) -> Shards | None:
    """Return a `Shards` adapter for a loader's stream; None if its library is not supported."""
    if is_of(user.dataset, "datasets", "IterableDataset"):
        return DatasetsShards(user)
    if is_of(user.dataset, "webdataset", "DataPipeline"):
        return WebShards(user)
    kinds = ("StreamingDataset", "CombinedStreamingDataset")
    return LitShards(user) if any(is_of(user.dataset, "litdata", kind) for kind in kinds) else None


def measure_group_size(shards: Shards, loader: DataLoader[Any]) -> int:
    """Return how many shards the stream mixes at once (`Shards.group_size`).

    It runs in a loader worker if the user's loader has any, as the stream may depend on that.
    """
    with preserved_generators():
        return int(*_load([shards], [0], loader, min(1, loader.num_workers), Shards.group_size))


def _load(
    dataset: Any, tasks: Any, like: DataLoader[Any], processes: int, convert: Any, *, seed: int = 0
) -> Iterator[Any]:
    """Yield `convert(dataset[task])` for each task, from a `DataLoader` configured as `like`."""
    loader = DataLoader(
        dataset,
        batch_size=None,
        sampler=tasks,
        num_workers=processes,
        collate_fn=convert,
        worker_init_fn=partial(_begin_process, like.dataset, like.worker_init_fn),
        generator=torch.Generator().manual_seed(seed % (1 << 63)),
        **{name: getattr(like, name) for name in _SETTINGS},
    )
    with torch.device("cpu"):  # where the generator is
        return iter(loader)


def _begin_process(stream: object, user_init: Callable[[int], None] | None, index: int) -> None:
    """Run the user's `worker_init_fn`, then make this loader worker appear to be the only one.

    The stream's library then does not divide the shards over the workers again.
    """
    set_private(loader_process, "_worker_info", info := copy.copy(get_worker_info()))
    object.__setattr__(info, "dataset", stream)
    if user_init is not None:
        user_init(index)
    object.__setattr__(info, "id", 0)
    object.__setattr__(info, "num_workers", 1)


def _in_turn(tasks: Sequence[deque[Ranges]], sent: deque[tuple[int, Ranges]]) -> Iterator[Ranges]:
    """Yield the readers' tasks round-robin, as a `DataLoader` assigns them to its workers.

    A reader without tasks gets an empty one. Each task is also recorded in `sent`.
    """
    for reader, waiting in itertools.cycle(enumerate(tasks)):
        sent.append((reader, waiting.popleft() if waiting else NONE))
        yield sent[-1][1]


class ShardReaders:
    """A rank's pool of loader workers, which turn granted stream positions into batches.

    The workers have the settings of the user's loader.

    Args:
        choose: maps a slot (one shard in one pass) to the arguments of `Shards.open`.

    Attributes:
        held: the number of positions that were granted, and are in no batch yet.
    """

    def __init__(
        self,
        shards: Shards,
        choose: Callable[[int], tuple[int, int]],
        loader: DataLoader[Any],
        seed: int,
    ) -> None:
        self.held = self._num_empty = 0
        self._shards, self._choose, self._loader, self._seed = shards, choose, loader, seed
        self._tasks = [deque[Ranges]() for _ in range(max(1, loader.num_workers))]
        self._after: list[int | None] = [None] * len(self._tasks)
        self._odd: list[tuple[int, Any]] = []  # positions and examples of incomplete batches
        self._ends: list[int] = []
        self._known_ends = deque[int](maxlen=len(self._tasks))
        self._sent: deque[tuple[int, Ranges]] = deque()  # readers and tasks without results yet
        self._results: Iterator[_Result] | None = None

    def wishes(self, count: int) -> list[tuple[int | None, int]]:
        """Divide a request for `count` more examples over the readers, to even out their work.

        Returns `(end of its last grant, number of examples)` for each reader; see `ReaderRequest`.
        """
        batch, counts = self._shards.batch, [0] * len(self._tasks)
        loads = [len(waiting) for waiting in self._tasks]
        for left in range(count, 0, -batch):
            reader = loads.index(min(loads))
            loads[reader] += 1
            counts[reader] += min(left, batch)
        return list(zip(self._after, counts, strict=True))

    def add(self, granted: Sequence[Ranges]) -> None:
        """Queue the stream positions granted to each reader, in tasks of one batch each."""
        for reader, places in enumerate(granted):
            if places:
                self._tasks[reader] += places.chunks(self._shards.batch)
                self._after[reader] = places.spans[-1][1]
                self.held += len(places)

    def take_ends(self) -> list[int]:
        """Return the end positions (exclusive) of the shards that ended since the last call."""
        ends, self._ends = self._ends, []
        return ends

    def next_batch(self) -> tuple[Ranges, Any]:
        """Return `(positions, batch)` of the next full batch; `(NONE, None)` if too few remain."""
        size = self._shards.batch
        while len(self._odd) < size <= self.held:
            results, self._results = self._results, None  # after an error, reading begins again
            results = self._start() if results is None else results
            found, content, ends = next(results)
            self._results = results
            self.held -= len(self._sent.popleft()[1]) - len(found)
            for end in ends:
                self._end_shard(end)
            if len(found) == size:
                self.held -= size
                return found, content
            self._odd += zip(found, content, strict=True)
        if len(self._odd) < size:
            return NONE, None
        taken, self._odd = self._odd[:size], self._odd[size:]
        self.held -= size
        places = Ranges.of((place, place + 1) for place, _ in taken)
        return places, self._shards.collate([example for _, example in taken])

    def _start(self) -> Iterator[_Result]:
        """Start the loader workers, after queueing again any tasks that have no result yet."""
        while self._sent:
            index, task = self._sent.pop()
            self._tasks[index].appendleft(task)
        reader, tasks = _Reader(self._shards, self._choose), _in_turn(self._tasks, self._sent)
        return _load(reader, tasks, self._loader, self._loader.num_workers, tuple, seed=self._seed)

    def _end_shard(self, end: int) -> None:
        """Record a shard's end, and drop the queued positions beyond it.

        Raises `ConfigError` if no shard has any examples.
        """
        if end not in self._known_ends:  # prefetched tasks find it again
            self._known_ends.append(end)
            self._ends.append(end)
            self._num_empty = 0 if end % SLOT else self._num_empty + 1
        if self._num_empty > (2 + len(self._tasks)) * self._shards.count:
            raise ConfigError(
                "run.prepare: none of the stream's shards gives an example; check files and filters"
            )
        beyond = rest_of_slot(end)
        for waiting in self._tasks:
            kept = [left for task in waiting if (left := task - beyond)]
            self.held -= sum(map(len, waiting)) - sum(map(len, kept))
            waiting.clear()
            waiting.extend(kept)
