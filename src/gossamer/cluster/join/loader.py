"""The loader that `Run.prepare` returns: a user's `DataLoader`, in the run's data order."""

from __future__ import annotations

import copy
import itertools
import random
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, RandomSampler

from gossamer.errors import ConfigError
from gossamer.order.division import Batching, Division
from gossamer.order.messages import Grant
from gossamer.order.permutation import shuffled, strided
from gossamer.order.queue import QueuedStep, QueueSettings, StepQueue

_STEPS_CHECKED = 3  # consecutive steps that show how many batches a loop draws for each
_EMPTY_STEPS_MAX = 100


@dataclass(frozen=True, kw_only=True)
class LoaderRun:
    """What a prepared loader needs to know of its run.

    Args:
        rank, ranks: this process among the site's data-parallel ranks, and their number.
        sizes: returns each planned site's batch, over its ranks; it may wait for them.
        queue: returns the site's queue; None before and after the run.
    """

    seed: int
    site: int
    rank: int
    ranks: int
    sizes: Callable[[], tuple[int, ...]]
    queue: Callable[[], StepQueue | None]


class _Indices(list[int]):
    """A batch's indices. A loader process seeds its generators as they arrive.

    So random augmentations depend on the batch, and not on when the process was started.
    """

    seed: int

    def __reduce__(self) -> tuple[Any, ...]:
        return _seeded, (list(self), self.seed)


def _seeded(indices: list[int], seed: int) -> list[int]:
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)
    return indices


class _BatchSampler:
    """A batch sampler whose next iteration is given to it."""

    batches: Iterator[_Indices]

    def __iter__(self) -> Iterator[_Indices]:
        return self.batches


class PreparedLoader:
    """Yields this rank's batches for the rest of the run's present epoch.

    Before and after the run it yields the site's shard of the first epoch, which counts for
    nothing. Other attributes are those of the user's loader.

    Attributes:
        accumulate: batches in one step.
        has_ended: the newest iteration has come to the end of its epoch.
    """

    def __init__(self, loader: DataLoader[Any], run: LoaderRun) -> None:
        assert loader.batch_size is not None
        self._loader = loader
        self._run = run
        self._examples = len(loader.dataset)  # type: ignore[arg-type]
        sampler = loader.sampler
        self._shuffles = isinstance(sampler, RandomSampler) or getattr(sampler, "shuffle", False)
        self.site_batch = loader.batch_size * run.ranks
        self.accumulate = 1
        self.has_ended = False
        self._idle: list[DataLoader[Any]] = []  # copies, which keep their persistent processes
        self._queue: StepQueue | None = None  # that the counts below are of
        self._num_drawn = self._num_trained = 0  # batches
        self._backlogs = deque([0], _STEPS_CHECKED + 1)  # of drawn batches, after the last steps
        self._num_empty_steps = 0

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return self.batching().epoch_steps * self.accumulate

    def batching(self) -> Batching:
        """Return the sizes of the dataset and of all sites' steps. Raises `ConfigError`."""
        sizes = tuple(size * self.accumulate for size in self._run.sizes())
        drops_last = self._loader.drop_last
        if self._examples < (needed := sum(sizes) if drops_last else 1):
            raise ConfigError(
                f"run.prepare: the dataset has {self._examples} examples, and one step needs "
                f"{needed}; give more data, or use smaller batches or `drop_last=False`"
            )
        return Batching(self._examples, sizes, self.accumulate, drops_last)

    @property
    def prefetched_steps(self) -> int:
        """The steps whose batches the loader's processes prepare ahead."""
        batches = self._loader.num_workers * (self._loader.prefetch_factor or 0)
        return -(-batches // self.accumulate)

    @property
    def has_drawn_step(self) -> bool:
        """Whether the loop has drawn all batches of a step that is not counted yet."""
        self._follow()
        return self._num_drawn - self._num_trained >= self.accumulate

    def count_step(self) -> int | None:
        """Count the oldest drawn batches as trained, and return this rank's examples in them.

        Returns None if they are no whole step. Raises `ConfigError` if the loop's steps do not fit
        its batches.
        """
        if not self.has_drawn_step:
            self._num_empty_steps += 1
            if self._num_empty_steps > _EMPTY_STEPS_MAX + self.accumulate:
                raise ConfigError(
                    "run.step: this loop draws no batches from the loader that `run.prepare` "
                    "returned; write `loader = run.prepare(loader)`, and iterate over that"
                )
            return None
        self._num_empty_steps = 0
        self._num_trained += self.accumulate
        self._backlogs.append(self._num_drawn - self._num_trained)
        growth = [after - before for before, after in itertools.pairwise(self._backlogs)]
        if self._num_trained == _STEPS_CHECKED * self.accumulate and min(growth) > 0:
            drawn = self.accumulate + growth[-1]
            raise ConfigError(
                f"run.step: this loop draws {drawn} batches for each step, not {self.accumulate}; "
                f"pass `accumulate={drawn}` to `run.epochs` or `run.steps`"
            )
        step = None if self._queue is None else self._queue.peek(0)
        assert step is not None
        return sum(map(len, self._batches_of(step)))

    def __iter__(self) -> Iterator[Any]:
        if self._follow() is None:
            for batch in self._preview():
                yield batch
                if self._follow() is not None:  # the program drew its first batch before the run
                    break
        # A loop that looks ahead into the next epoch has yet to count its last step. Any other
        # batches that are drawn and not counted were only looked at, and come again.
        backlog = self._num_drawn - self._num_trained
        is_ahead = self.has_ended and backlog <= self._backlogs[-1] + self.accumulate
        self._num_drawn = self._num_trained + (backlog if is_ahead else 0)
        self.has_ended = False
        epoch = None
        while (queue := self._follow()) is not None:
            step = self._next_step(queue, self._num_drawn)
            if step is None or epoch not in (None, step.epoch):
                break
            epoch = step.epoch
            yield from self._draw(queue, epoch)
        self.has_ended = True

    def _follow(self) -> StepQueue | None:
        """Return the site's queue; a new one begins at another position, with nothing drawn."""
        if (queue := self._run.queue()) is not self._queue:
            self._queue, self._num_drawn, self._num_trained = queue, 0, 0
        return queue

    def _next_step(self, queue: StepQueue, number: int) -> QueuedStep | None:
        """Return the step of a batch that the loop is about to draw."""
        index, within = divmod(number - self._num_trained, self.accumulate)
        if index and not within:
            queue.top_up(index - 1)
        return queue.peek(index)

    def _draw(self, queue: StepQueue, epoch: int) -> Iterator[Any]:
        """Yield an epoch's batches, until the queue differs from what was prefetched."""
        number = self._num_drawn  # its own count, as the loop may begin another iteration meanwhile
        sampled: deque[QueuedStep] = deque()

        def sample(first: int) -> Iterator[_Indices]:
            for ahead in itertools.count(first):
                index, within = divmod(ahead - self._num_trained, self.accumulate)
                step = queue.peek(index)
                if step is None or step.epoch != epoch:
                    return
                sampled.append(step)
                yield self._indices(step, within, queue)

        batches = self._load(sample(number))
        while self._follow() is queue and number >= self._num_trained:
            self._num_drawn = number
            step = self._next_step(queue, number)
            fetched = list(itertools.islice(batches, 1))
            if not fetched or sampled.popleft() is not step:
                return
            self._num_drawn = number = number + 1
            queue.num_drawn = -(-(number - self._num_trained) // self.accumulate)
            yield fetched.pop()

    def _preview(self) -> Iterator[Any]:
        batching = self.batching()
        settings = QueueSettings(
            division=Division.of(batching),
            site=self._run.site % len(batching.sizes),
            size=self.site_batch * self.accumulate,
            step=0,
            last_step=batching.epoch_steps,
            inner_steps=1,
        )
        queue = StepQueue(settings, lambda _: Grant())

        def sample() -> Iterator[_Indices]:
            while (step := queue.peek(0)) is not None:
                yield from (self._indices(step, part, queue) for part in range(self.accumulate))
                queue.advance()

        return self._load(sample())

    def _load(self, batches: Iterator[_Indices]) -> Iterator[Any]:
        """Yield the batches of these indices, from a copy of the user's loader."""
        loader = self._idle.pop() if self._idle else self._copy()
        vars(loader)["batch_sampler"].batches = batches
        try:
            yield from loader
        finally:
            self._idle.append(loader)

    def _copy(self) -> DataLoader[Any]:
        # A copy keeps the class and every setting. With the global generator, each iteration would
        # draw a number from it, and a resumed run would have other dropout masks.
        loader = copy.copy(self._loader)
        own = torch.Generator().manual_seed(self._run.site << 16 | self._run.rank)
        vars(loader).update(
            batch_sampler=_BatchSampler(), generator=own, in_order=True, _iterator=None
        )
        return loader

    def _batches_of(self, step: QueuedStep) -> list[list[int]]:
        """Return this rank's places in each batch of a step; repeated if there are too few."""
        run, count = self._run, self.accumulate
        least = count * (self.site_batch if self._loader.drop_last else run.ranks)
        places = list(itertools.islice(itertools.cycle(step.places), max(least, len(step.places))))
        own = places[run.rank :: run.ranks]
        return [own[len(own) * n // count : len(own) * (n + 1) // count] for n in range(count)]

    def _indices(self, step: QueuedStep, within: int, queue: StepQueue) -> _Indices:
        places, seed = self._batches_of(step)[within], self._run.seed
        stride = queue.settings.division.stride
        index_at, key = (shuffled, seed) if self._shuffles else (strided, stride)
        indices = _Indices(index_at(place, self._examples, key) for place in places)
        indices.seed = shuffled(places[0], 1 << 32, seed)
        return indices
