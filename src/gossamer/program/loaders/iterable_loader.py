"""Divides data that can only be read sequentially over the sites of a run.

A site cannot seek in such data, so every site reads all of it, and skips the other sites' items.
The n-th item is position (*place*) n of the run's data order.

An iterable that shuffles with the global CPU RNGs must have the same order at all sites, but the
training loop's RNG state differs between sites and after restarts. So a private state is swapped in
while the iterable is read.
"""

import itertools
import random
import zlib
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader
from torch.utils.data.dataloader import _DatasetKind

from gossamer.core.private import get_private
from gossamer.core.seeding import derive_seed
from gossamer.errors import ConfigError, GossamerError
from gossamer.notices import notify, notify_once
from gossamer.program.loaders.comparison import sample_of, sample_of_loader
from gossamer.program.loaders.map_loader import KeyedLoader
from gossamer.program.loaders.numbered import NumberedItems, map_leaves
from gossamer.program.loaders.prepared import LoaderRun
from gossamer.program.loaders.sampling import replicas_of, sampler_at, stock_name
from gossamer.program.loaders.shards import repeatable
from gossamer.program.loaders.stream_loader import StreamLoader
from gossamer.program.loaders.streams import in_turn, length_of, set_pass
from gossamer.program.loaders.user_loader import UserLoader, start_on_cpu
from gossamer.runtime.membership.protocol import DataSample, SiteData
from gossamer.runtime.order.queue import QueuedStep, StepQueue
from gossamer.runtime.order.ranges import Ranges

_CHUNK = 32  # examples from one loader worker at a time; fixed, as sites' batch sizes may differ
_SETTINGS = ("worker_init_fn", "multiprocessing_context", "persistent_workers", "timeout")
_FAR_STEPS = 100  # skipping the data of more global steps than this is announced to the user


def _states() -> tuple[Any, Any, torch.Tensor]:
    return random.getstate(), np.random.get_state(), torch.get_rng_state()


def _generator_checksums() -> list[int]:
    """Return checksums of the states of the global RNGs of Python, NumPy and PyTorch (CPU)."""
    of_python, of_numpy, of_torch = _states()
    return [zlib.crc32(repr(state).encode()) for state in (of_python, of_numpy, of_torch.tolist())]


class _SwappedGenerators:
    """A private state of the global CPU RNGs, which is swapped in while data is read.

    Args:
        seeds: for the RNGs of Python, NumPy and PyTorch; None disables seeding and swapping.
    """

    def __init__(self, seeds: Sequence[int] | None) -> None:
        self._seeds = seeds
        self._other = _states()

    def seed(self) -> None:
        """Seed the global RNGs; call it inside `in_place`, so that it seeds the private state."""
        if self._seeds is not None:
            of_python, of_numpy, of_torch = (seed % (1 << 32) for seed in self._seeds)
            random.seed(of_python)
            np.random.seed(of_numpy)
            torch.default_generator.manual_seed(of_torch)

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Within the block, replace the global RNGs' states with this object's private ones."""
        self._swap()
        try:
            yield
        finally:
            self._swap()

    def _swap(self) -> None:
        if self._seeds is not None:
            (of_python, of_numpy, of_torch), self._other = self._other, _states()
            random.setstate(of_python)
            np.random.set_state(of_numpy)
            torch.set_rng_state(of_torch)


class _Itself:
    """A dataset that returns its key, so that a `DataLoader` can collate examples already read."""

    def __getitem__(self, example: Any) -> Any:
        return example


class _AsArray:
    """Pickles a tensor as a NumPy array, so a loader worker sends it without shared memory.

    Otherwise each example would need a shared-memory file.
    """

    def __init__(self, tensor: torch.Tensor) -> None:
        self._array = tensor.numpy()

    def __reduce__(self) -> tuple[Any, ...]:
        return torch.from_numpy, (self._array,)


def _packed(examples: list[Any]) -> Any:
    def pack(leaf: Any) -> Any:
        try:
            return _AsArray(leaf) if type(leaf) is torch.Tensor else leaf
        except TypeError, RuntimeError:  # NumPy has no such array
            return leaf

    return map_leaves(pack, examples)


def _shuffled_turns(items: Iterable[Any], processes: int) -> Iterator[Any]:
    """Yield the items, shuffled with a fixed seed within each group of `processes` items.

    Loader workers yield in rotation, so otherwise a site could get the files of only one worker.
    """
    generator = random.Random(0)
    rest = (item for item in items)
    while turn := list(itertools.islice(rest, processes)):
        yield from generator.sample(turn, len(turn))


class IterableLoader(KeyedLoader):
    """Base of the loaders that read all data in order, and skip the items of other sites."""

    _is_interleaved = True
    # The number of ranks if each reads its own items; item n is then at position n * ranks + rank.
    _parts = 1

    def __init__(self, user: UserLoader, run: LoaderRun, batch: int, *, shard: bool) -> None:
        super().__init__(user, run, batch, shard=shard)
        self._items = NumberedItems(self._read)
        self._generators = _SwappedGenerators([self._seed] * 3)
        self._newest = [0]  # the latest batch's positions in the data order
        self._first: int | None = None  # the checksum of the first item

    def sample(self) -> DataSample:
        with self._generators.in_place():
            first = self._items.get(0)
        return sample_of(lambda: [first])

    def close(self) -> None:
        super().close()
        self._items.close()

    @abstractmethod
    def _passes(self) -> Iterator[Iterable[Any]]:
        """Yield one iterable of items for each pass over the data, from the first pass on."""

    def _read(self) -> Iterator[Any]:
        """Yield the items of all passes from the start. Raises `ConfigError` at an empty pass."""
        self._generators.seed()
        total = 0
        for items in self._passes():
            count = 0
            for item in items:
                if not total + count:
                    self._check_beginning([item])
                count += 1
                yield item
            total += count
            if not total:
                self._check_beginning([])
            if not count:
                raise ConfigError(
                    f"run.prepare: this {type(self._user.given).__name__} has ended after {total} "
                    f"items, and the steps of all sites need more; make it endless, give it an "
                    f"`__iter__` that begins again, or train fewer steps"
                )
            pass_is_epoch = self._is_by_epochs and self._parts == 1
            if pass_is_epoch and count != self._examples:
                notify_once(
                    "pass_is_no_epoch",
                    f"a pass over the data has {count} items, and an epoch has {self._examples}, "
                    f"its stated length; correct `__len__`, or use `run.steps(n)`",
                )

    def _check_beginning(self, first: list[Any]) -> None:
        """Raise `GossamerError` if the data, when read again, begins with a different item."""
        checksum = zlib.crc32(repr(sample_of(lambda: first)).encode())
        if self._first not in (None, checksum):
            # No `ConfigError`: the launcher restarts the site, which makes its iterable anew.
            raise GossamerError(
                f"run.prepare: the run needs batches that this {type(self._user.given).__name__} "
                f"has already yielded, and a new iterator gives other ones; start this site again "
                f"to train on them"
            )
        self._first = checksum

    def _items_at(self, queue: StepQueue, places: list[int]) -> list[Any]:
        """Return the items at these positions of the data order; free cached ones that are done."""
        division = queue.settings.division
        self._newest = places
        parts = self._parts
        places = [place // parts for place in places]
        with ExitStack() as stack:
            if queue is self._queue:
                is_handed_back = self._is_shared and not self._run.is_alone
                done = queue.done if is_handed_back else Ranges.between(0, queue.read)
                done = Ranges.of((-(-start // parts), stop // parts) for start, stop in done.spans)
                self._items.release(done - Ranges.between(min(places), max(places) + 1))
                distance = self._items.distance_to(places[0])
                if distance > _FAR_STEPS * sum(division.batching.sizes):
                    text = f"reading past {distance} items of the data, up to the run's position"
                    notify("stream_read_again", text, severity="info")
                    stack.enter_context(self._run.busy(text))
            stack.enter_context(self._generators.in_place())
            return [self._items.get(place) for place in places]

    def _beyond_end(self) -> Iterator[Any]:
        assert self._queue is not None
        return self._load(map(partial(self._key, self._queue), itertools.repeat(self._newest)))


class UnshardedLoader(IterableLoader):
    """The loader of a stream that every site reads in full, or of an endless sampler.

    Args:
        fixed: the loader to delegate to if the run has begun with a fixed part of the stream for
            each site, as a run of one site may.
    """

    def __init__(self, user: UserLoader, run: LoaderRun, fixed: StreamLoader) -> None:
        self._is_batched = stock_name(user.keys) == BatchSampler.__name__ and not user.of_library
        super().__init__(user, run, user.batch if self._is_batched else 1, shard=True)
        self._fixed = fixed
        self.fixed_cursor = fixed.cursor
        self.examples_per_place = fixed.site_batch // self.site_batch
        self._examples = fixed._examples and -(-fixed._examples // self.examples_per_place)
        self._drops_last = fixed._drops_last
        self._processes = user.loader.num_workers
        self._has_key_processes &= user.is_map_style
        self._sample = sample_of_loader(user)  # on every rank, as it may advance a hidden shuffle

    def sample(self) -> DataSample:
        return self._sample

    def _agree_on_readers(self, sites: tuple[SiteData, ...]) -> tuple[int, ...]:
        ranks = {site.ranks for site in sites}
        if self._run.has_rank_parts and len(ranks) > 1:
            raise ConfigError(
                f"run.prepare: each rank reads its own part of the stream, and the sites have "
                f"{sorted(ranks)} ranks; give all sites as many, or give each rank the whole stream"
            )
        keeps_parts = self._fixed._has_parts and len(ranks) == 1
        self._parts = self._run.ranks if keeps_parts else 1
        if self._user.is_map_style:
            self._processes = 0
        else:
            self._processes = max(site.processes for site in sites)
        return self._parts, self._processes

    def saved_objects(self) -> dict[str, Any]:
        return self._fixed.saved_objects()

    def close(self) -> None:
        super().close()
        self._fixed.close()

    def _fetch(self, queue: StepQueue, epoch: int, first: int) -> Iterator[tuple[QueuedStep, Any]]:
        if fixed := self._fixed_reader(queue):
            return fixed._fetch(queue, epoch, first)
        return super()._fetch(queue, epoch, first)

    def _count(self, queue: StepQueue, step: QueuedStep) -> int:
        if fixed := self._fixed_reader(queue):
            return fixed._count(queue, step)
        return super()._count(queue, step)

    def _beyond_end(self) -> Iterator[Any]:
        assert self._queue is not None
        fixed = self._fixed_reader(self._queue)
        return fixed._beyond_end() if fixed else super()._beyond_end()

    def _whole_epoch(self, epoch: int) -> Iterator[Any]:
        return self._fixed._whole_epoch(epoch)

    def _fixed_reader(self, queue: StepQueue) -> StreamLoader | None:
        """Return the loader to delegate to if the run has fixed parts, with this one's counts."""
        fixed = self._fixed
        fixed.stand_in_for(self)
        return fixed if queue.settings.has_cursor else None

    def use_epochs(self) -> None:
        super().use_epochs()
        self._fixed.use_epochs()
        self._examples = self._examples or self._fixed._examples

    def _batches_of(self, queue: StepQueue, index: int) -> list[list[int]]:
        batches = super()._batches_of(queue, index)
        step = queue.peek(index)
        if self._parts == 1 or step is None:
            return batches
        # The ranks' parts take turns in the data order.
        places = [place for place in step.places if place % self._parts == self._run.rank]
        batch_least = self._batch if self._drops_last else 1
        num_places = max(len(places), self.accumulate * batch_least)
        repeated = itertools.cycle(places or batches[0])
        places = list(itertools.islice(repeated, num_places))
        return [part.tolist() for part in np.array_split(places, self.accumulate)]

    def _key(self, queue: StepQueue, places: list[int]) -> Any:
        items = self._items_at(queue, places)
        return items if self._is_batched else items[0]

    def _copy(self, keys: Iterable[Any], seed: int) -> Any:
        if self._user.is_map_style:
            return super()._copy(keys, seed)
        if self._user.of_library is not None:  # its items are batches
            return keys
        get_private(self._user.loader, "_dataset_kind")  # raises if PyTorch has renamed it
        settings = {"_dataset_kind": _DatasetKind.Map, "num_workers": 0, "timeout": 0}
        return self._user.copy(_Itself(), keys, seed, settings)

    def _passes(self) -> Iterator[Iterable[Any]]:
        if self._user.is_map_style:
            return self._sampler_passes()
        return self._stream_passes()

    def _sampler_passes(self) -> Iterator[Iterable[Any]]:
        sampler = self._user.keys.sampler if self._is_batched else self._user.keys
        for epoch in itertools.count():
            seed = derive_seed(self._seed, epoch) % (1 << 32)
            ranks = [None] if self._run.has_rank_parts else range(replicas_of(sampler))
            yield in_turn([sampler_at(sampler, epoch, seed, rank) for rank in ranks])

    def _stream_passes(self) -> Iterator[Iterable[Any]]:
        user = self._user
        processes = self._processes
        stream = repeatable(user.dataset, is_whole=self._parts == 1)
        batch_size = user.loader.batch_size
        if not user.of_library:
            batch_size = _CHUNK if self._is_batched else 1
        loader = DataLoader(
            stream,
            batch_size,
            collate_fn=user.loader.collate_fn if user.of_library else _packed,
            drop_last=bool(user.of_library) and self._drops_last,
            generator=torch.Generator().manual_seed(self._seed % (1 << 63)),
            pin_memory=bool(user.of_library) and user.loader.pin_memory,
            num_workers=processes,
            **{name: getattr(user.loader, name) for name in _SETTINGS if processes},
        )
        if processes:  # as many steps ahead as the program's loader
            batch_size = loader.batch_size or 1
            per_step = self._run.sites * self.site_batch / self._parts / batch_size
            steps_ahead = user.loader.prefetch_factor or 2
            loader.prefetch_factor = max(2, round(steps_ahead * per_step))
        start_on_cpu(loader)
        if user.of_library is not None:
            pipeline = repeatable(user.of_library)
            pipeline.pipeline[0] = loader
            loader = pipeline
        for epoch in itertools.count():
            set_pass(stream, epoch)
            num_readers = max(1, processes)
            turns = _shuffled_turns(loader, num_readers)
            examples = itertools.chain.from_iterable(turns) if processes else stream
            yield turns if user.of_library else examples


class BatchesLoader(IterableLoader):
    """The loader of any iterable of ready-made batches, such as a list.

    Each rank has its own iterable, so a position in the data order is one batch of each rank.
    """

    def __init__(self, user: UserLoader, run: LoaderRun, *, shard: bool) -> None:
        super().__init__(user, run, 1, shard=shard)
        self.site_batch = 1
        self._share = (0, 1)
        self._has_key_processes = False
        self.counts_batches = True
        self._examples = length_of(user.given)
        self._drops_last = False
        if self._examples == 0:
            raise ConfigError("run.prepare: the loader has no batches; give it at least one")
        # Ranks that the program has seeded alike stay alike, and the others stay apart.
        states = _generator_checksums()
        pairs = zip(states, run.of_all_ranks(states)[0], strict=True)
        seeds = [derive_seed(self._seed, 0 if here == first else run.rank) for here, first in pairs]
        self._generators = _SwappedGenerators(None if run.is_alone else seeds)
        has_ranks = run.ranks > 1 and not run.is_alone
        begin_alike = has_ranks and len(set(run.of_all_ranks(repr(self.sample())))) == 1
        if begin_alike and run.rank == 1:
            notify(
                "ranks_read_alike",
                "the site's ranks begin with the same batch, and only a DataLoader is divided over "
                "them; unless they are sequence-parallel, give each rank its own batches, or "
                "prepare the DataLoader itself",
            )

    def _key(self, queue: StepQueue, places: list[int]) -> Any:
        given = self._user.given
        if isinstance(given, Sequence):
            return given[places[0] % len(given)]
        return self._items_at(queue, places)[0]

    def _load(self, keys: Iterator[Any]) -> Iterator[Any]:
        return keys

    def _adopt_previewed(self, queue: StepQueue, count: int) -> None:
        index, within = divmod(count - 1, self.accumulate)
        if queue.peek(index) and self._batches_of(queue, index)[within] == self._previewed:
            self._num_drawn = count
            queue.num_drawn = index + 1
        else:
            self._holds_uncounted = True

    def _whole_epoch(self, epoch: int) -> Iterator[Any]:
        given: Iterable[Any] = self._user.given
        return iter(given)

    def _passes(self) -> Iterator[Iterable[Any]]:
        given = self._user.given
        for epoch in itertools.count():
            if hasattr(given, "set_epoch"):
                given.set_epoch(epoch)
            yield given


class IteratorLoader(BatchesLoader):
    """The loader of an iterator of batches, such as a generator.

    As with the iterator itself, `next` and all `for` loops share one position.
    """

    _running: Iterator[Any] | None = None

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        if self._examples is not None:  # a loader that is its own iterator begins again
            self._running = None
        running = self._running or super().__iter__()
        self._running = running
        for batch in running:  # noqa: UP028 (`yield from` would close it after a `break`)
            yield batch
        self._running = None

    def __next__(self) -> Any:
        for _ in range(1 if self._examples else 2):  # without a length it outlasts the run
            self._running = self._running or super().__iter__()
            for batch in self._running:
                return batch
            self._running = None
        raise StopIteration
