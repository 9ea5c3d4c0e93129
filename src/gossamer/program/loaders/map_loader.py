"""Reads a map-style dataset at the positions that the run assigns to this site.

A site's positions (*places*) in the data order change as sites fail or join, so no fixed sampler
fits. The positions of each batch are converted to a *key*, such as a list of dataset indices, and
the keys are fed to a copy of the user's `DataLoader`.
"""

import itertools
from abc import abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import torch

from gossamer.errors import ConfigError
from gossamer.program.loaders.comparison import sample_of_map
from gossamer.program.loaders.prepared import LoaderRun, PreparedLoader
from gossamer.program.loaders.sampling import Sampling, seeded, stock_name
from gossamer.program.loaders.streams import length_of
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.runtime.membership.protocol import DataSample
from gossamer.runtime.order.cursor import Cursor
from gossamer.runtime.order.division import Division
from gossamer.runtime.order.messages import Grant
from gossamer.runtime.order.permutation import shuffled
from gossamer.runtime.order.queue import QueuedStep, QueueSettings, StepQueue


@dataclass
class _SeededKey:
    """A batch's indices, wrapped so that unpickling them in a loader worker seeds its RNGs.

    Random augmentations then depend on the batch, and not on when the worker was started.
    """

    key: Any
    seed: int

    def __reduce__(self) -> tuple[Any, ...]:
        return seeded, (self.key, self.seed)


class _GivenKeys:
    """A sampler that yields from the iterator in `keys`, which is set before each iteration."""

    keys: Iterator[Any]
    has_ended = False

    def __init__(self, length: int) -> None:
        self._length = length

    def __iter__(self) -> Iterator[Any]:
        if self.has_ended:
            raise ConfigError(
                "run.prepare: this loader repeats endlessly, so it has no epochs to divide; "
                "prepare a plain DataLoader and then make it endless, or prepare `iter(loader)`"
            )
        return itertools.chain(self.keys, self._end())

    def _end(self) -> Iterator[Any]:
        self.has_ended = True
        yield from ()

    def __len__(self) -> int:
        return self._length


def _seed_of(run: LoaderRun, *, shard: bool) -> int:
    return run.seed if shard else run.seed << 16 | run.site


class KeyedLoader(PreparedLoader):
    """Base of the loaders that can fetch a batch by its positions in the run's data order.

    If the site has data of its own, it reads on from its own position (`cursor`) instead.
    """

    def __init__(self, user: UserLoader, run: LoaderRun, batch: int, *, shard: bool) -> None:
        super().__init__(user, run, batch, shard=shard)
        self.cursor = None if shard else Cursor(run.site)
        self._batch, self._seed = batch, _seed_of(run, shard=shard)
        self._share = run.rank, run.ranks  # this rank's share of a step's positions
        self._has_key_processes = user.loader.num_workers > 0
        self._previewed: list[int] = []  # the positions of the latest batch before the run

    @abstractmethod
    def _key(self, queue: StepQueue, places: list[int]) -> Any:
        """Return the sampler's output, usually dataset indices, for a batch at these positions."""

    def _copy(self, keys: Iterable[Any], seed: int) -> Any:
        return self._user.copy(self._user.dataset, keys, seed)

    def _examples_at(self, queue: StepQueue, places: list[int]) -> int:
        return len(places)

    def _fetch(self, queue: StepQueue, epoch: int, first: int) -> Iterator[tuple[QueuedStep, Any]]:
        sampled: deque[QueuedStep] = deque()

        def sample() -> Iterator[Any]:
            for number, step in self._ahead(queue, epoch, first):
                sampled.append(step)
                yield self._sent_key(queue, *divmod(number - self._num_trained, self.accumulate))

        self._user.begin_epoch(epoch)
        for batch in self._load(sample()):
            if not sampled:
                raise self._miscounted()
            yield sampled.popleft(), batch
        if sampled:
            raise self._miscounted()

    def _miscounted(self) -> ConfigError:
        return ConfigError(
            f"run.prepare: this {type(self._user.given).__name__} does not yield one batch for "
            f"each of its sampler's; prepare a plain DataLoader, and change batches in the loop"
        )

    def _count(self, queue: StepQueue, step: QueuedStep) -> int:
        count = sum(self._examples_at(queue, places) for places in self._batches_of(queue, 0))
        queue.read += len(step.places)
        return count

    def _preview(self) -> Iterator[Any]:
        batching = self.batching(is_final=True in self._sites)
        settings = QueueSettings(
            division=Division.of(batching),
            site=self._run.site,
            size=self.site_batch * self.accumulate,
            step=0,
            last_step=batching.epoch_steps,
            inner_steps=1,
        )
        queue = StepQueue(settings, lambda _: Grant())

        def sample() -> Iterator[Any]:
            while (step := queue.peek(0)) is not None:
                for part, places in enumerate(self._batches_of(queue, 0)):
                    self._previewed = places
                    yield self._sent_key(queue, 0, part)
                self._count(queue, step)
                queue.advance()

        return self._load(sample())

    def _load(self, keys: Iterator[Any]) -> Iterator[Any]:
        """Yield one batch for each key (a sampler's output), from a copy of the user's loader."""
        if not self._idle:
            given, seed = _GivenKeys(self._length()), self._run.site << 16 | self._run.rank
            self._idle.append((self._copy(given, seed), given))
        loader, given = self._idle.pop()
        given.keys, given.has_ended = keys, False
        try:
            yield from loader
        finally:
            if not self._is_closed:
                self._idle.append((loader, given))

    def _batches_of(self, queue: StepQueue, index: int) -> list[list[int]]:
        """Return this rank's data positions for each micro-batch of the queued step `index`.

        Positions are repeated if the step has too few to fill the batches.
        """
        *before, step = (
            queued for queued in map(queue.peek, range(index + 1)) if queued is not None
        )
        places = list(step.places)
        if self.cursor is not None:
            start = queue.read + sum(len(queued.places) for queued in before)
            places = list(range(start, start + len(places)))
        rank, ranks = self._share
        parts = self.accumulate * ranks
        count = max(len(places), parts * (self._batch if self._drops_last else 1))
        places = list(itertools.islice(itertools.cycle(places), count))
        numbers = range(rank, parts, ranks)
        return [places[count * n // parts : count * (n + 1) // parts] for n in numbers]

    def _sent_key(self, queue: StepQueue, index: int, within: int) -> Any:
        """Return the key of batch `within` of queued step `index`, seeded for loader workers."""
        places = self._batches_of(queue, index)[within]
        return self._with_seed(self._key(queue, places), places)

    def _with_seed(self, key: Any, places: list[int]) -> Any:
        if not self._has_key_processes:
            return key
        return _SeededKey(key, shuffled(places[0], 1 << 32, self._seed + (self._run.part << 48)))


class MapLoader(KeyedLoader):
    """The prepared loader of a map-style dataset; `Sampling` maps positions to its indices.

    If each rank has its own part of the data, a position stands for one item of each part. A
    shorter part is spread evenly over the positions of the longest, so its batches are smaller.
    """

    def __init__(self, user: UserLoader, run: LoaderRun, *, shard: bool) -> None:
        part = None
        if run.has_rank_parts:  # ranks that the program has seeded alike keep shuffling alike
            sampler = getattr(user.keys, "sampler", user.keys)
            generator = stock_name(sampler) and getattr(sampler, "generator", None)
            seeds = run.of_all_ranks((generator or torch.default_generator).initial_seed())
            part = run.part if len(set(seeds)) > 1 else 0
        sampling = self._sampling = Sampling(user, _seed_of(run, shard=shard), part)
        super().__init__(user, run, sampling.batch, shard=shard)
        parts = [(sampling.length, sampling.examples_per_item())]
        if run.has_rank_parts:
            self.site_batch, self._share = sampling.batch, (0, 1)
            parts, self.parts_per_place = run.of_all_ranks(parts[0]), run.num_parts
        self._examples = self._longest = max(length for length, _ in parts)
        self._drops_last = sampling.drops_last
        self.examples_per_place = round(fmean(size for _, size in parts) * run.num_parts)
        self.counts_batches = not self.examples_per_place

    def sample(self) -> DataSample:
        return sample_of_map(self._user, self._sampling)

    def _whole_epoch(self, epoch: int) -> Iterator[Any]:
        rank, ranks = self._share
        size = self.program_batch
        order = range(epoch * self._longest, (epoch + 1) * self._longest)

        def sample() -> Iterator[Any]:
            for number in range(self._whole_length(len(order))):
                of_site = order[number * size : (number + 1) * size]
                places = list(of_site[rank::ranks] or of_site[:1])  # each rank needs a batch
                yield self._with_seed(self._key_at(places, stride=1, block=1), places)

        self._user.begin_epoch(epoch)
        return self._load(sample())

    def _key(self, queue: StepQueue, places: list[int]) -> Any:
        division = queue.settings.division
        stride = division.stride if self._is_shared else 1
        return self._key_at(places, stride, division.block)

    def _key_at(self, places: list[int], stride: int, block: int) -> Any:
        length = self._sampling.length
        scaled = [divmod(place * length, self._longest) for place in places]
        # If several positions map to one item, only the first is kept, unless batches must be full.
        kept = [place for place, rest in scaled if rest < length or self._drops_last]
        return self._sampling.key(kept or [scaled[0][0]], stride, block)

    def _examples_at(self, queue: StepQueue, places: list[int]) -> int:
        if self._sampling.is_batched and self._sampling.length == self._longest:
            return len(places)
        return length_of(self._key(queue, places)) or 1
