"""Lets a site read and resume a stream whose examples no other site can take over.

Each rank reads a fixed part of such a stream, for example of a site's own data. The site's position
is a count of the examples that it has read (`Cursor`).
"""

from collections.abc import Iterator
from typing import Any

from gossamer.notices import notify
from gossamer.program.loaders.prepared import LoaderRun, PreparedLoader
from gossamer.program.loaders.sampling import replicas_of
from gossamer.program.loaders.shards import Shards
from gossamer.program.loaders.streams import Stream, declared_length, length_of, nodes_of
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.runtime.order.cursor import Cursor
from gossamer.runtime.order.queue import QueuedStep, StepQueue


class StreamLoader(PreparedLoader):
    """The prepared loader of the part of a stream that is assigned to this rank for the whole run.

    At the end of that part it starts again.
    """

    def __init__(
        self, user: UserLoader, run: LoaderRun, shards: Shards | None, *, shard: bool
    ) -> None:
        super().__init__(user, run, user.batch, shard=shard)
        is_split = shards is not None and shards.is_split
        if nodes_of(user.dataset) == run.ranks > 1:  # the nodes may also be the sites
            is_split = len(set(run.of_all_ranks(user.dataset._distributed.rank))) > 1
        self._has_parts = run.has_rank_parts or is_split
        self._stream = Stream(user, run, shard=shard)
        sampler_divides = replicas_of(user.keys) == run.ranks > 1
        self._stream.has_rank_parts = self._has_parts or sampler_divides
        self._stream.has_safe_shards = shards is not None and not shards.obstacle()
        self._examples = None if user.is_map_style else length_of(user.dataset)
        if shards and (shard or user.of_library is not None):
            self._examples = shards.examples
            self.site_batch = shards.batch * run.ranks
        is_per_rank = is_split and length_of(user.dataset) is None  # as `with_epoch` is
        if self._examples and (run.has_rank_parts or is_per_rank):
            self._examples = max(run.of_all_ranks(self._examples)) * run.ranks
        self._cursor_batch = user.batch * run.ranks if user.of_library is None else self.site_batch
        self._drops_last = user.loader.drop_last
        readers = run.ranks * (1 if user.is_map_style else max(1, user.loader.num_workers))
        self.cursor = Cursor(run.site, run.sites * shard, readers)

    def saved_objects(self) -> dict[str, Any]:
        return {"gossamer.stream": self._stream} if self._stream.has_bookmarks else {}

    def close(self) -> None:
        super().close()
        self._stream.close()

    def use_epochs(self) -> None:
        super().use_epochs()
        if self._examples is None and not self._user.is_map_style:
            self._examples = declared_length(self._user.dataset)
            if self._examples and not self._run.rank:
                notify(
                    "stream_length_assumed",
                    f"an epoch has {self._examples} examples, as the stream's metadata says; if "
                    f"it is filtered, packed or cut, use `run.steps(n)`",
                )

    def _fetch(self, queue: StepQueue, epoch: int, first: int) -> Iterator[tuple[QueuedStep, Any]]:
        for number, step in self._ahead(queue, epoch, first):
            yield step, self._stream.batch(queue.settings.read // self._cursor_batch + number)

    def stand_in_for(self, loader: PreparedLoader) -> None:
        """Copy the batch counters of `loader`, which delegates its reading to this loader."""
        self.accumulate = loader.accumulate
        self._num_trained = loader._num_trained

    def _count(self, queue: StepQueue, step: QueuedStep) -> int:
        queue.read += self._cursor_batch * self.accumulate
        return len(range(self._run.rank, len(step.places), self._run.ranks))

    def _preview(self) -> Iterator[Any]:
        return self._stream.first_pass()

    def _whole_epoch(self, epoch: int) -> Iterator[Any]:
        batch = round(self._user.batch * self._run.division.micro_batch.divisor)
        return self._stream.whole_pass(epoch, batch)
