"""The prepared loader of a stream whose shards the run hands out."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from gossamer.cluster.join.loaders.comparison import sample_of
from gossamer.cluster.join.loaders.prepared import LoaderRun
from gossamer.cluster.join.loaders.shard_readers import ShardReaders
from gossamer.cluster.join.loaders.shards import Shards
from gossamer.cluster.join.loaders.stream_loader import StreamLoader
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.membership.protocol import DataSample
from gossamer.notices import notify
from gossamer.order.permutation import shuffled, strided
from gossamer.order.queue import GRANT_STEPS_MAX, QueuedStep, StepQueue
from gossamer.order.ranges import NONE, Ranges
from gossamer.order.stream_places import RankReport, StreamSupply

_STEPS_HELD_MAX = 256  # each grant costs a round trip
_PARTS_LEAST = 16  # into which grants cut the rest of a run, so that a slow site trains its last
_SORTED_LEAST = 16  # batches of one label, for each of two labels, that suggest sorted shards


def _choose(shards: Shards, seed: int, stride: int, slot: int) -> tuple[int, int]:
    """Return the shard of a slot, and the seed of its shuffles."""
    count = shards.count
    index = shuffled(slot, count, seed) if shards.is_shuffled else strided(slot, count, stride)
    return index, shuffled(slot, 1 << 20, seed)


class ShardLoader(StreamLoader):
    """Reads the places that the site is granted; see `order.stream_places`.

    A queue has no supply of them if the program trains alone, if the data is the site's own, or if
    the run began with a cursor. Then this is a `StreamLoader`.
    """

    def __init__(self, user: UserLoader, run: LoaderRun, shards: Shards, *, shard: bool) -> None:
        super().__init__(user, run, shard=shard)
        self._shards = shards
        if shard or user.of_library is not None:
            self._examples, self.site_batch = shards.examples, shards.batch * run.ranks
        if user.of_library is not None:
            self._cursor_batch = self.site_batch
        if shard:
            self.cursor, self.former_cursor, self.dealt_shards = None, self.cursor, shards.count
        self._supply: StreamSupply | None = None  # that the readers and batches are of
        self._readers: ShardReaders | None = None
        self._batches: dict[int, tuple[Ranges, Any]] = {}  # by number, until they are trained
        self._newest: list[Any] = []
        self._checks_mixing = shards.is_shuffled and shards.batch >= 4 and not run.rank
        # By field, the batches that have only one label; under None, the mixed ones.
        self._labels = defaultdict[int, Counter[int | None]](Counter)

    def sample(self) -> DataSample:
        return sample_of(self._shards.names).model_copy(update={"order": self._shards.count})

    def close(self) -> None:
        super().close()
        self._supply = self._readers = None

    def _fetch(self, queue: StepQueue, epoch: int, first: int) -> Iterator[tuple[QueuedStep, Any]]:
        if queue.supply is None:
            yield from super()._fetch(queue, epoch, first)
            return
        if queue.supply is not self._supply:
            self._begin(queue, queue.supply)
        for number, step in self._ahead(queue, epoch, first):
            if number not in self._batches:
                batch = self._read(queue, number)
                self._batches[number], self._newest = (queue.supply.take_drawn(), batch), [batch]
                if self._checks_mixing:
                    self._check_mixing(batch)
            yield step, self._shards.finish(self._batches[number][1])

    def _check_mixing(self, batch: Any) -> None:
        """Warn once if a shuffled stream's batches are each of one class."""
        for field, labels in enumerate(tree_leaves(batch)):
            if torch.is_tensor(labels) and labels.dim() == 1 and labels.dtype == torch.int64:
                seen, values = self._labels[field], set(labels.tolist())
                seen[values.pop() if len(values) == 1 else None] += 1
                if sum(count >= _SORTED_LEAST + seen[None] for count in seen.values()) > 1:
                    self._checks_mixing = False
                    notify(
                        "shards_sorted",
                        "the stream's shards seem sorted by class, and the run shuffles only "
                        "within a shard, which can spoil the model; write mixed shards, or wrap "
                        "the stream in your own IterableDataset, which each site reads whole",
                    )
                    return

    def _begin(self, queue: StepQueue, supply: StreamSupply) -> None:
        run, shards = self._run, self._shards
        choose = partial(_choose, shards, run.seed, queue.settings.division.stride)
        seed = hash((run.seed, run.site, run.rank, queue.settings.step))
        self._supply, self._batches = supply, {}
        self._readers = ShardReaders(shards, choose, self._user.loader, seed)
        for _ in range(queue.settings.read // self.site_batch):  # they count with the first batch
            self._read(queue, 0)

    def _read(self, queue: StepQueue, number: int) -> Any:
        """Return the rank's next batch. The ranks ask for places together, until each has one."""
        readers, size, run = self._readers, self._shards.batch, queue.settings
        assert readers is not None and self._supply is not None
        steps_left = run.last_step - queue.step
        wanted = self._steps_to_hold(queue) * self.accumulate - (number - self._num_trained)
        prefetched = run.prefetched * self.accumulate * size
        places, batch, all_have_batches = NONE, None, False
        while not all_have_batches:
            if not places:
                places, batch = readers.next_batch()
            missing = max(1, wanted) * size - len(places) - readers.held
            is_short = not places or (missing > 0 and readers.held < prefetched)
            report = RankReport(
                self._run.rank, places.spans, readers.take_ends(), readers.wishes(missing), is_short
            )
            granted, all_have_batches = self._supply.exchange(
                report, steps_left * sum(run.division.batching.sizes)
            )
            readers.add(granted)
        return batch

    def _steps_to_hold(self, queue: StepQueue) -> int:
        """Return the steps to have places for; near the run's end only those that are certain."""
        run = queue.settings
        likely = min(_STEPS_HELD_MAX, (run.last_step - queue.step) // _PARTS_LEAST)
        most = max(likely, GRANT_STEPS_MAX + 2 * run.prefetched)
        return next((count for count in range(likely, most) if queue.peek(count) is None), most)

    def _count(self, queue: StepQueue, step: QueuedStep) -> int:
        if queue.supply is None:
            return super()._count(queue, step)
        for number in range(self._num_trained - self.accumulate, self._num_trained):
            queue.trained |= self._batches.pop(number)[0]
        return self._shards.batch * self.accumulate

    def _preview(self) -> Iterator[Any]:
        if self._newest and self._queue is not None:  # a look beyond the end needs no download
            return map(self._shards.finish, itertools.cycle(self._newest))
        return super()._preview()
