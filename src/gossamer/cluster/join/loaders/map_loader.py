"""The prepared loader of a map-style dataset."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Sized
from dataclasses import dataclass
from typing import Any

from gossamer.cluster.join.loaders.comparison import sample_of_map
from gossamer.cluster.join.loaders.prepared import LoaderRun, PreparedLoader
from gossamer.cluster.join.loaders.sampling import Sampling, seeded
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.errors import ConfigError
from gossamer.membership.protocol import DataSample
from gossamer.order.cursor import Cursor
from gossamer.order.division import Division
from gossamer.order.messages import Grant
from gossamer.order.permutation import shuffled
from gossamer.order.queue import QueuedStep, QueueSettings, StepQueue


@dataclass
class _SeededKey:
    """A batch's key on its way to a loader process, which seeds its generators as it arrives.

    So random augmentations depend on the batch, and not on when the process was started.
    """

    key: Any
    seed: int

    def __reduce__(self) -> tuple[Any, ...]:
        return seeded, (self.key, self.seed)


class _GivenKeys:
    """A sampler whose next iteration is given to it."""

    keys: Iterator[Any]

    def __init__(self, length: int) -> None:
        self._length = length

    def __iter__(self) -> Iterator[Any]:
        return self.keys

    def __len__(self) -> int:
        return self._length


class MapLoader(PreparedLoader):
    """Reads the examples at the places of the site's steps, or at the cursor in its own data."""

    def __init__(self, user: UserLoader, run: LoaderRun, *, shard: bool) -> None:
        self._seed = run.seed if shard else run.seed << 16 | run.site
        sampling = self._sampling = Sampling(user, self._seed)
        super().__init__(user, run, sampling.batch, shard=shard)
        self._examples, self._drops_last = sampling.length, sampling.drops_last
        self.cursor = None if shard else Cursor(run.site)

    def sample(self) -> DataSample:
        return sample_of_map(self._user, self._sampling)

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
        batches: list[Any] = self._batches_of(queue, 0)
        if self._sampling.is_of_batches:
            batches = [self._key(queue, places) for places in batches]
        queue.read += len(step.places)
        return sum(len(own) if isinstance(own, Sized) else 1 for own in batches)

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
                yield from (self._sent_key(queue, 0, part) for part in range(self.accumulate))
                self._count(queue, step)
                queue.advance()

        return self._load(sample())

    def _load(self, keys: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches of these keys, from a copy of the user's loader."""
        if not self._idle:
            given, seed = _GivenKeys(len(self)), self._run.site << 16 | self._run.rank
            self._idle.append((self._user.copy(self._user.dataset, given, seed), given))
        loader, given = self._idle.pop()
        given.keys = keys
        try:
            yield from loader
        finally:
            if not self._is_closed:
                self._idle.append((loader, given))

    def _batches_of(self, queue: StepQueue, index: int) -> list[list[int]]:
        """Return this rank's places in each batch of a queued step; repeated if there are few."""
        *before, step = (own for own in map(queue.peek, range(index + 1)) if own is not None)
        places = list(step.places)
        if self.cursor is not None:
            start = queue.read + sum(len(own.places) for own in before)
            places = list(range(start, start + len(places)))
        run, parts = self._run, self.accumulate * self._run.ranks
        count = max(len(places), parts * (self._sampling.batch if self._drops_last else 1))
        places = list(itertools.islice(itertools.cycle(places), count))
        numbers = range(run.rank, parts, run.ranks)
        return [places[count * n // parts : count * (n + 1) // parts] for n in numbers]

    def _key(self, queue: StepQueue, places: list[int]) -> Any:
        division = queue.settings.division
        return self._sampling.key(places, division.stride if self._is_shared else 1, division.block)

    def _sent_key(self, queue: StepQueue, index: int, within: int) -> Any:
        places = self._batches_of(queue, index)[within]
        key = self._key(queue, places)
        if not self._user.loader.num_workers:
            return key
        return _SeededKey(key, shuffled(places[0], 1 << 32, self._seed))
