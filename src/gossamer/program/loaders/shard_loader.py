"""Divides a sharded stream over the sites, so that each downloads only the shards it trains.

The coordinator grants ranges of positions (*places*) within shards, and each rank's readers open
just those shards. A *slot* is the range of positions of one shard in one pass over the stream.
"""

import itertools
from collections.abc import Iterator
from functools import partial
from typing import Any

from gossamer.program.loaders.comparison import sample_of
from gossamer.program.loaders.prepared import LoaderRun
from gossamer.program.loaders.shard_readers import ShardReaders, measure_group_size
from gossamer.program.loaders.shards import Shards
from gossamer.program.loaders.stream_loader import StreamLoader
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.runtime.membership.protocol import DataSample, SiteData
from gossamer.runtime.order.permutation import shuffled, strided
from gossamer.runtime.order.queue import GRANT_STEPS_MAX, QueuedStep, StepQueue
from gossamer.runtime.order.ranges import NONE, Ranges
from gossamer.runtime.order.stream_places import RankReport, StreamSupply

_STEPS_HELD_MAX = 256  # each grant costs a round trip
_PARTS_LEAST = 16  # a site holds at most 1/16 of the remaining steps, so a slow one can finish
# With fewer shards, a few sites' readers would open most of the stream at once, out of its order.
# The limits are fixed, so that a run keeps its division when its sites change.
_SHARDS_LEAST = 32  # and as many groups, if their order matters
_SHUFFLED_LEAST = 8  # groups of shuffled shards


def group_shards(shards: Shards | None, user: UserLoader, run: LoaderRun) -> str | None:
    """Decide how many shards a reader mixes at once, and store that in `shards.in_group`.

    Returns None if the stream can be divided by shards, and else the reason why every site has to
    read all of it.
    """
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


def _shard_and_seed(shards: Shards, seed: int, stride: int, slot: int) -> tuple[int, int]:
    """Return the shard index and the shuffle seed for `slot`, which is `pass * shards + n`."""
    count = shards.count
    is_in_order = shards.is_in_order and (slot < count or not shards.is_shuffled)
    index = strided(slot, count, stride) if is_in_order else shuffled(slot, count, seed)
    return index, shuffled(slot, 1 << 20, seed)


class ShardLoader(StreamLoader):
    """The prepared loader of a sharded stream; it reads only the ranges granted to this site.

    See `runtime.order.stream_places`. A run that began with a fixed part of the stream for each
    site gets no grants, and reads as a `StreamLoader` does.
    """

    def __init__(self, user: UserLoader, run: LoaderRun, shards: Shards) -> None:
        super().__init__(user, run, shards, shard=True)
        self._shards, self._groups = shards, shards.count // shards.in_group
        self.cursor, self.fixed_cursor = None, self.cursor
        self._supply: StreamSupply | None = None  # the source of grants for the current readers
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
        """Start new shard readers, and skip the examples that a rollback has left to skip."""
        run, shards = self._run, self._shards
        choose = partial(_shard_and_seed, shards, run.seed, queue.settings.division.stride)
        seed = hash((run.seed, run.site, run.rank, queue.settings.step))
        self._supply, self._batches = supply, {}
        self._readers = ShardReaders(shards, choose, self._user.loader, seed)
        for _ in range(queue.settings.read // self.site_batch):  # they count with the first batch
            self._read(queue, 0)

    def _read(self, queue: StepQueue, number: int) -> Any:
        """Return this rank's next batch, requesting more of the stream as needed.

        The ranks exchange their requests together, and repeat that until each has a batch.
        """
        readers, size, settings = self._readers, self._shards.batch, queue.settings
        assert readers is not None and self._supply is not None
        steps_left = settings.last_step - queue.step
        wanted = self._steps_to_hold(queue) * self.accumulate - (number - self._num_trained)
        prefetched = settings.prefetched * self.accumulate * size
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
                report, steps_left * sum(settings.division.batching.sizes)
            )
            readers.add(granted)
        return batch

    def _steps_to_hold(self, queue: StepQueue) -> int:
        """Return for how many steps ahead to reserve data; near the run's end, only queued ones."""
        settings = queue.settings
        likely = min(_STEPS_HELD_MAX, (settings.last_step - queue.step) // _PARTS_LEAST)
        most = max(likely, GRANT_STEPS_MAX + 2 * settings.prefetched)
        return next((count for count in range(likely, most) if queue.peek(count) is None), most)

    def _count(self, queue: StepQueue, step: QueuedStep) -> int:
        if queue.supply is None:
            return super()._count(queue, step)
        for number in range(self._num_trained - self.accumulate, self._num_trained):
            queue.trained |= self._batches.pop(number)[0]
        return self._shards.batch * self.accumulate

    def _preview(self) -> Iterator[Any]:
        if self._newest and self._queue is not None:  # so prefetching downloads nothing more
            return map(self._shards.finish, itertools.cycle(self._newest))
        return super()._preview()
