"""The prepared loader of a stream whose shards the run hands out."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from functools import partial
from typing import Any

from gossamer.cluster.join.loaders.comparison import sample_of
from gossamer.cluster.join.loaders.prepared import LoaderRun
from gossamer.cluster.join.loaders.shard_readers import ShardReaders, measure_group_size
from gossamer.cluster.join.loaders.shards import Shards
from gossamer.cluster.join.loaders.stream_loader import StreamLoader
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.membership.protocol import DataSample, SiteData
from gossamer.order.permutation import shuffled, strided
from gossamer.order.queue import GRANT_STEPS_MAX, QueuedStep, StepQueue
from gossamer.order.ranges import NONE, Ranges
from gossamer.order.stream_places import RankReport, StreamSupply

_STEPS_HELD_MAX = 256  # each grant costs a round trip
_PARTS_LEAST = 16  # into which grants cut the rest of a run, so that a slow site trains its last
# With fewer, the readers of a few sites would open most of the stream at once, out of its order.
# The limits are fixed, so that a run keeps its division when its sites change.
_SHARDS_LEAST = 32  # and as many groups, if their order matters
_SHUFFLED_LEAST = 8  # groups of shuffled shards


def group_shards(shards: Shards | None, user: UserLoader, run: LoaderRun) -> str | None:
    """Form the groups of a stream's shards, or return why each site has to read all of it."""
    if shards is None:
        return f"its class {type(user.dataset).__name__} has no shards that Gossamer knows"
    if obstacle := shards.obstacle():
        return obstacle
    if run.has_rank_parts:
        return "the program's own code gives each rank a different part"
    if shards.library == "litdata":  # it mixes no chunks, and its own readers share them too
        return None
    if shards.count < _SHARDS_LEAST:
        return f"dividing it takes at least {_SHARDS_LEAST} shards, and it has {shards.count}"
    size = measure_group_size(shards, user.loader)
    if shards.count < (needed := size * (_SHUFFLED_LEAST if shards.is_shuffled else _SHARDS_LEAST)):
        return f"it mixes {size} of its {shards.count} shards, so dividing it would take {needed}"
    shards.in_group = size
    return None


def _choose(shards: Shards, seed: int, stride: int, slot: int) -> tuple[int, int]:
    """Return the shard of a slot, and the seed of its shuffles."""
    count = shards.count
    is_in_order = shards.is_in_order and (slot < count or not shards.is_shuffled)
    index = strided(slot, count, stride) if is_in_order else shuffled(slot, count, seed)
    return index, shuffled(slot, 1 << 20, seed)


class ShardLoader(StreamLoader):
    """Reads the places that the site is granted; see `order.stream_places`.

    A run that began with cursors has no supply of places, and reads as a `StreamLoader`.
    """

    def __init__(self, user: UserLoader, run: LoaderRun, shards: Shards) -> None:
        super().__init__(user, run, shards, shard=True)
        self._shards, self._groups = shards, shards.count // shards.in_group
        # litdata's chunks were never grouped, and those of its mixtures cannot be opened.
        self.former_shards_max = 0 if shards.library == "litdata" else shards.count
        self.cursor, self.former_cursor = None, self.cursor
        self._supply: StreamSupply | None = None  # that the readers and batches are of
        self._readers: ShardReaders | None = None
        self._batches: dict[int, tuple[Ranges, Any]] = {}  # by number, until they are trained
        self._newest: list[Any] = []

    def sample(self) -> DataSample:
        return sample_of(self._shards.names).model_copy(update={"order": self._groups})

    def _agree_on_readers(self, sites: tuple[SiteData, ...]) -> tuple[int, ...]:
        self._shards.form_groups(self._groups, max(site.processes for site in sites))
        self.dealt_shards = self._shards.count
        return ()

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
            yield step, self._shards.finish(self._batches[number][1])

    def _begin(self, queue: StepQueue, supply: StreamSupply) -> None:
        run, shards = self._run, self._shards
        if not queue.settings.division.version:
            shards.use_former_order()
            shards.form_groups(queue.settings.shards, processes=1)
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
