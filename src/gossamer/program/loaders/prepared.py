"""Lets a run know which examples each step has trained, however the loop draws its batches.

A loop may prefetch, accumulate or only peek at batches. So the loaders that `Run.prepare` returns
yield the batches of the site's queued steps in order, count those drawn and those trained, and
match them with the calls of `run.step`. This module has their base class.
"""

import itertools
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

from torch.utils.data import DataLoader

from gossamer.cluster.process.data.position import ENDLESS
from gossamer.errors import ConfigError
from gossamer.program.loaders.batch_division import BatchDivision
from gossamer.program.loaders.user_loader import SiteLoader, UserLoader
from gossamer.runtime.membership.protocol import DataSample, SiteData
from gossamer.runtime.order.cursor import Cursor
from gossamer.runtime.order.division import Batching
from gossamer.runtime.order.queue import QueuedStep, StepQueue

_STEPS_CHECKED = 3  # consecutive steps that show how many batches a loop draws for each
_EMPTY_STEPS_MAX = 100


@dataclass(frozen=True, kw_only=True)
class LoaderRun:
    """The facts and callbacks that a prepared loader needs from its run.

    Args:
        site, sites: this site's index, and the number of planned sites.
        rank, ranks: this process among the site's data-parallel ranks, and their number.
        exchange: takes the description of this site's loader, and returns those of all planned
            sites; it may wait for them.
        queue: returns the site's queue of upcoming steps; None before and after the run.
        on_draw: called with False for each batch, and with True when an iteration has ended.
        busy: announces a long read to the other sites.
        of_all_ranks: all-gathers a JSON value over the site's processes.
        division: what the site has lowered of the program's batch.
        has_rank_parts: each rank's loader yields that rank's own part of the data, which is
            therefore divided over the sites only.
        part, num_parts: the first rank that has this rank's part; the number of different parts.
        compares_ranks: False if the standalone program would still divide the loader over its
            ranks, so that their data need not be compared.
    """

    seed: int
    site: int
    sites: int
    rank: int
    ranks: int
    exchange: Callable[..., tuple[SiteData, ...]]
    queue: Callable[[], StepQueue | None]
    on_draw: Callable[[bool], None] = lambda has_ended: None
    busy: Callable[[str], AbstractContextManager[object]] = nullcontext
    of_all_ranks: Callable[[Any], list[Any]] = lambda value: [value]
    division: BatchDivision = field(default_factory=BatchDivision)
    is_alone: bool = False
    has_rank_parts: bool = False
    part: int = 0
    num_parts: int = 1
    compares_ranks: bool = True


def _epoch_of_own_data(counts: Sequence[int | None], sizes: Sequence[int]) -> int | None:
    """Return the examples that all sites train until each has read its own; None without an end.

    Args:
        counts, sizes: the examples in each site's dataset, and in its step.
    """
    if None in counts:
        return None
    pairs = zip(counts, sizes, strict=True)
    return max(-(-(count or 0) * sum(sizes) // size) for count, size in pairs)


class PreparedLoader(DataLoader[Any], ABC):
    """A `DataLoader` that yields this rank's batches for the rest of the run's current epoch.

    Before the run it yields the site's shard of the first epoch. After the run it yields whole
    epochs, which only the site's ranks divide. Neither kind counts as trained. Unknown attributes
    are forwarded to the user's loader.

    Attributes:
        accumulate, optimizer_steps: the batches, and the optimizer's steps, for each `run.step`.
        has_ended: the latest iteration has reached the end of its epoch.
        loading_s: the time for which the loop has waited for batches.
        has_told_length: the program has called `len` on this loader.
        shown_length: a temporary override of `len`, which is otherwise the site's share.
        cursor: tracks the position in data that only this site reads; None if any site can train
            the examples.
        parts_per_place: the number of ranks' parts from which one position in the data order takes
            an item each.
        fixed_cursor, dealt_shards, counts_batches, examples_per_place: see
            `DataPlan`.
    """

    accumulate = 1
    optimizer_steps = 1
    site_batch = 1
    examples_per_place = 1
    parts_per_place = 1
    has_ended = False
    loading_s = 0.0
    counts_batches = False
    has_told_length = False
    shown_length: int | None = None
    cursor: Cursor | None = None
    fixed_cursor: Cursor | None = None
    dealt_shards = 0
    _examples: int | None
    _drops_last: bool
    _is_by_epochs = False
    _is_closed = False
    _is_interleaved = False
    _has_run = False
    _next_epoch = 0  # the one after the latest that was begun
    _is_whole = False  # the run is over, and the sites no longer divide the data
    _holds_uncounted = False  # the loop has prefetched a batch that belongs to no queued step
    _is_accelerate_prepared = True  # so that `accelerator.prepare` does not divide it again

    def __init__(self, user: UserLoader, run: LoaderRun, batch: int, *, shard: bool) -> None:
        self._user = user
        self._run = run
        self._is_shared = shard
        self.site_batch = batch * run.ranks
        self._idle: list[Any] = []  # copies of the loader, which keep their persistent processes
        self._sites: dict[bool, tuple[SiteData, ...]] = {}  # by whether they are final
        self._queue: StepQueue | None = None  # the queue that the counts below refer to
        self._num_drawn = 0  # batches
        self._num_trained = 0  # batches
        self._backlogs = deque([0], _STEPS_CHECKED + 1)  # drawn minus trained, after recent steps
        self._num_empty_steps = 0
        vars(self).update(user.settings())  # Fabric's wrapper copies them from here

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        # Lightning reads properties of any `DataLoader`, such as `multiprocessing_context`.
        is_of_loader = name in vars(self._user.loader) or hasattr(DataLoader, name)
        is_inner = is_of_loader and not hasattr(self._user.given, name)
        return getattr(self._user.loader if is_inner else self._user.given, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name.startswith("_") or hasattr(PreparedLoader, name):
            super().__setattr__(name, value)
        else:
            setattr(self._user.given, name, value)
            vars(self).update(self._user.settings())
            self._idle.clear()

    def __len__(self) -> int:
        if self._examples is None:
            raise TypeError("this loader reads a stream, which has no len()")
        self.has_told_length |= self.shown_length is None and not self._is_whole
        return self._length()

    def _length(self) -> int:
        """Return `len`, or 0 for a stream, without noting that the program knows it."""
        if self._examples is None:
            return 0
        if self.shown_length is not None:
            return self.shown_length
        if self._is_whole:
            return self._whole_length(self._examples)
        return self.batching(is_final=True in self._sites).epoch_steps * self.accumulate

    def _whole_length(self, examples: int) -> int:
        """Return the number of batches in an epoch after the run."""
        if self._drops_last:
            return examples // self.program_batch
        return -(-examples // self.program_batch)

    def __bool__(self) -> bool:
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return an empty dict for programs that save their loader; the run saves the position."""
        return {}

    def load_state_dict(self, state: object) -> None:
        """Ignore the state, as the run itself restores the position in the data."""

    def saved_objects(self) -> dict[str, Any]:
        """Return the stateful objects that checkpoints must include for this loader, by name."""
        return {}

    def close(self) -> None:
        """End the loader processes that are kept between iterations, and keep none from now on.

        The run and its loader form a reference cycle. The garbage collector would close the
        processes' queues first, and PyTorch would then wait 5 s for each process.
        """
        self._is_closed = True
        self._is_whole = True
        self._idle.clear()

    def use_epochs(self) -> None:
        """Record that the program trains by epochs, so the data must have a known length."""
        self._is_by_epochs = True

    def check_rank(self, rank: int, ranks: int) -> None:
        """Raise `ConfigError` if the site's data-parallel ranks have changed since `prepare`."""
        is_divided = not isinstance(self._user.given, SiteLoader)
        if is_divided and (rank, ranks) != (self._run.rank, self._run.ranks):
            raise ConfigError(
                f"run.prepare: the data was divided over {self._run.ranks} ranks, and the model "
                f"has {ranks} that are data-parallel; give the run its tensor-parallel model first"
            )

    @property
    def program_batch(self) -> int:
        """The value that `site_batch` has in the program alone."""
        return round(self.site_batch * self._run.division.micro_batch.divisor)

    @property
    def program_accumulate(self) -> int:
        """The value that `accumulate` has in the program alone."""
        asked = self._run.division.accumulation
        return self.accumulate if asked is None else asked.program

    @property
    def all_sites(self) -> tuple[SiteData, ...]:
        """The descriptions of all planned sites' loaders, after exchanging them."""
        self.batching()
        return self._sites[True]

    @property
    def site_data(self) -> SiteData:
        """The description of this loader for the other sites."""
        program_step = None
        if self._run.division.divisor > 1:
            program_step = self.program_batch * self.program_accumulate
        return SiteData(
            batch=self.site_batch,
            ranks=self._run.ranks,
            accumulate=self.accumulate,
            examples=self._examples,
            is_shared=self._is_shared,
            processes=self._user.loader.num_workers,
            program_step=program_step,
        )

    def sample(self) -> DataSample | None:
        """Return fingerprints of a few examples, to check that the sites have the same data."""
        return None

    def batches_alone(self) -> int:
        """Return the batches in an epoch of the program alone, if the sites divide one dataset."""
        batches, rest = divmod(self.batching().examples, self.program_batch)
        has_short_batch = rest > 0 and not self._drops_last
        return batches + 1 if has_short_batch else batches

    def batching(self, *, is_final: bool = True) -> Batching:
        """Return the dataset's size and every site's batch size, after exchanging them.

        Raises `ConfigError` if the data is too small for a step, or epochs need a length it lacks.

        Args:
            is_final: `accumulate` is known; until then other sites are assumed to have the same.
        """
        if is_final not in self._sites:
            self._sites[is_final] = self._run.exchange(self.site_data, is_final=is_final)
        sites = [
            (site, site.accumulate if is_final else self.accumulate)
            for site in self._sites[is_final]
        ]
        sizes = tuple(site.batch * count for site, count in sites)
        examples = self._examples
        if not self._is_shared:
            examples = _epoch_of_own_data([site.examples for site, _ in sites], sizes)
        examples = ENDLESS if examples is None else min(ENDLESS, examples)
        if examples == ENDLESS and self._is_by_epochs:
            raise ConfigError(
                "run.epochs: a stream has no length; give it `__len__`, or use `run.steps(n)`"
            )
        needed = sum(sizes) if self._drops_last else 1
        if examples < needed:
            raise ConfigError(
                f"run.prepare: the dataset has {examples} examples, and one step needs "
                f"{needed}; give more data, or use smaller batches or `drop_last=False`"
            )
        least = max(site.ranks * count for site, count in sites)
        # `drop_last` drops no whole batch, which a `len` before `accumulate` may have counted.
        has_last_batch = examples % sum(sizes) >= sum(site.batch for site, _ in sites)
        drops_last = self._drops_last and not has_last_batch
        return Batching(
            examples,
            sizes,
            least,
            drops_last,
            is_interleaved=self._is_interleaved and self._is_shared,
            readers=self._agree_on_readers(self._sites[is_final]),
        )

    def _agree_on_readers(self, sites: tuple[SiteData, ...]) -> tuple[int, ...]:
        """Adopt a way of reading a stream that suits all these sites' ranks and loader workers.

        Returns the numbers on which the stream's order then depends (`Batching.readers`).
        """
        return ()

    @property
    def prefetched_steps(self) -> int:
        """The number of training steps whose batches the loader prefetches."""
        loader = self._user.loader
        batches = loader.num_workers * (loader.prefetch_factor or 0)
        if self._user.is_wrapped:  # a wrapper may hold one more
            batches += 1
        return -(-batches // self.accumulate)

    @property
    def has_drawn_step(self) -> bool:
        """Return whether the loop has drawn all batches of a step that is not counted yet."""
        self._follow()
        return self._num_drawn - self._num_trained >= self.accumulate

    def count_step(self) -> int | None:
        """Count one step's oldest drawn batches as trained; return this rank's examples in them.

        Returns None if the loop has not drawn the batches of a whole step. Raises `ConfigError` if
        the loop keeps stepping without batches, or draws more than `accumulate` for each step.
        """
        if not self.has_drawn_step:
            self._num_empty_steps += 1
            is_stuck = self._num_empty_steps > _EMPTY_STEPS_MAX + self.accumulate
            if is_stuck and self.has_ended:
                raise ConfigError(
                    "run.step: this loop repeats the batches that it has stored, as "
                    "`itertools.cycle(loader)` does, so this site would train only its part of one "
                    "epoch; write `itertools.chain.from_iterable(itertools.repeat(loader))`"
                )
            if is_stuck:
                raise ConfigError(
                    "run.step: this loop draws no batches from the loader that `run.prepare` "
                    "returned; write `loader = run.prepare(loader)`, and iterate over that"
                )
            return None
        self._num_empty_steps = 0
        if self._holds_uncounted:  # so the newest batch is still to be trained
            self._holds_uncounted = False
            return None
        self._num_trained += self.accumulate
        self._backlogs.append(self._num_drawn - self._num_trained)
        growth = [after - before for before, after in itertools.pairwise(self._backlogs)]
        if self._num_trained == _STEPS_CHECKED * self.accumulate and min(growth) > 0:
            drawn = self.accumulate + growth[-1]
            raise ConfigError(
                f"run.step: this loop draws {drawn} batches for each step, not {self.accumulate}; "
                f"pass `accumulate={drawn}` to `run.epochs` or `run.steps`"
            )
        assert self._queue is not None
        step = self._queue.peek(0)
        assert step is not None
        return self._count(self._queue, step)

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        asked_s = time.perf_counter()
        for batch in self._iterate():
            self.loading_s += time.perf_counter() - asked_s
            self._run.on_draw(False)
            yield self._user.placed(batch)
            asked_s = time.perf_counter()
        self._run.on_draw(True)

    def _iterate(self) -> Iterator[Any]:
        """Yield the batches of one epoch, or of the first epoch's preview before the run."""
        if self._follow() is None and (self._has_run or self._is_closed):
            self._is_whole = True
            self._next_epoch += 1
            yield from self._whole_epoch(self._next_epoch - 1)
            self.has_ended = True
            return
        num_previewed = 0
        if self._follow() is None:
            for batch in self._preview():
                num_previewed += 1
                yield batch
                if self._follow() is not None:  # the program drew its first batch before the run
                    break
        # A loop that prefetches into the next epoch has yet to count its last step. Any other
        # batches that are drawn and not counted were only peeked at, and are yielded again.
        backlog = self._num_drawn - self._num_trained
        is_ahead = self.has_ended and backlog <= self._backlogs[-1] + self.accumulate
        if not is_ahead:
            self._num_drawn = self._num_trained
        self.has_ended = False
        epoch = None
        if num_previewed and self._queue is not None:
            self._adopt_previewed(self._queue, num_previewed)
        while (queue := self._follow()) is not None:
            step = self._next_step(queue, self._num_drawn)
            settings = queue.settings
            outlasts_run = settings.division.end_of(epoch or 0) > settings.last_step
            is_cut = outlasts_run and not self._is_by_epochs
            if step is None and (epoch is None or is_cut):
                # The loop prefetches beyond the run's last step; with no batch it fails or spins.
                for batch in self._beyond_end():
                    yield batch
                    index = (self._num_drawn - self._num_trained) // self.accumulate
                    if self._follow() is not queue or queue.peek(index):
                        break
                else:
                    break
                self._holds_uncounted = True  # the run may go on, with a lost site's examples
                continue
            if step is None or epoch not in (None, step.epoch):
                break
            epoch = step.epoch
            self._next_epoch = epoch + 1
            yield from self._draw(queue, epoch)
        self.has_ended = True

    def _follow(self) -> StepQueue | None:
        """Return the site's current queue of steps, and reset the batch counts if it is new."""
        queue = self._run.queue()
        if queue is not self._queue:
            self._queue = queue
            self._num_drawn = 0
            self._num_trained = 0
            self._has_run = True
        return queue

    def _next_step(self, queue: StepQueue, number: int) -> QueuedStep | None:
        """Return the queued step that batch `number` belongs to, requesting more data if needed."""
        index, within = divmod(number - self._num_trained, self.accumulate)
        if index and not within:
            queue.top_up(index - 1)
        return queue.peek(index)

    def _draw(self, queue: StepQueue, epoch: int) -> Iterator[Any]:
        """Yield an epoch's batches, and stop early if the queue no longer matches the prefetch."""
        number = self._num_drawn  # a local count, as the loop may begin another iteration meanwhile
        batches = self._fetch(queue, epoch, number)
        while self._follow() is queue and number >= self._num_trained:
            self._num_drawn = number
            step = self._next_step(queue, number)
            fetched, batch = next(batches, (None, None))
            if fetched is None or fetched is not step:
                return
            number += 1
            self._num_drawn = number
            queue.num_drawn = -(-(number - self._num_trained) // self.accumulate)
            yield batch

    def _ahead(self, queue: StepQueue, epoch: int, first: int) -> Iterator[tuple[int, QueuedStep]]:
        """Yield `(batch number, queued step)` from batch `first` to the epoch's last known one."""
        for number in itertools.count(first):
            step = queue.peek((number - self._num_trained) // self.accumulate)
            if step is None or step.epoch != epoch:
                return
            yield number, step

    def _adopt_previewed(self, queue: StepQueue, count: int) -> None:
        """Account for the `count` batches that this iteration yielded before the run started."""

    def _beyond_end(self) -> Iterator[Any]:
        """Return extra batches for a loop that prefetches beyond the run's last step."""
        return self._preview()

    @abstractmethod
    def _fetch(self, queue: StepQueue, epoch: int, first: int) -> Iterator[tuple[QueuedStep, Any]]:
        """Yield `(queued step, batch)` for the epoch's known batches, from number `first` on."""

    @abstractmethod
    def _preview(self) -> Iterator[Any]:
        """Yield the batches with which a new run would begin."""

    @abstractmethod
    def _whole_epoch(self, epoch: int) -> Iterator[Any]:
        """Yield this rank's batches of an epoch, as if there were no other sites."""

    @abstractmethod
    def _count(self, queue: StepQueue, step: QueuedStep) -> int:
        """Advance the data position past a trained step; return this rank's examples in it."""
