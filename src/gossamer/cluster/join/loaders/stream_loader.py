"""The prepared loader of a stream."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch.utils.data import IterableDataset

from gossamer.cluster.join.loaders.prepared import LoaderRun, PreparedLoader
from gossamer.cluster.join.loaders.streams import (
    SEEKS,
    Stream,
    declared_length,
    length_of,
    shards_of,
)
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.notices import notify
from gossamer.order.cursor import Cursor
from gossamer.order.queue import QueuedStep, StepQueue


class StreamLoader(PreparedLoader):
    """Reads on in the rank's part of a stream, which begins again whenever it ends."""

    def __init__(self, user: UserLoader, run: LoaderRun, *, shard: bool) -> None:
        super().__init__(user, run, user.batch, shard=shard)
        parts = [(run.site, run.sites if shard else 1), (run.rank, run.ranks)]
        # A newcomer reads a planned site's part, so it takes the shuffles of far later passes.
        self._stream = Stream(user, parts, run.seed, shard * (run.site // run.sites) << 16)
        is_of_dataset = isinstance(user.dataset, IterableDataset)
        self._examples = length_of(user.dataset) if is_of_dataset else None
        self._drops_last = user.loader.drop_last
        readers = run.ranks * max(1, user.loader.num_workers * is_of_dataset)
        self.cursor = Cursor(run.site, run.sites * shard, readers)
        caveats = []
        if self._stream.is_strided:
            caveats.append(
                f"the stream has {shards_of(user.dataset) or 'no'} shard(s), too few to divide "
                f"evenly over {parts[0][1]} site(s) with {run.ranks} rank(s), so these read the "
                f"same examples and keep them in turn. That needs the same order and "
                f"`num_workers` everywhere, and a stream that does not divide itself by rank"
            )
        if shard and run.site >= run.sites:
            caveats.append(
                f"the stream is divided over {run.sites} sites, so this added one repeats the "
                f"examples of site {run.site % run.sites}, in another order only if `set_epoch` "
                f"shuffles them; resume with more `--workers`"
            )
        self.caveat = "; and ".join(caveats) or None
        if shard and run.sites > 1 and not run.rank:
            text = (
                "each site reads its own part of the stream, so all must shuffle it with one seed. "
                "Nobody reads the part of an absent site, and a shorter part begins again sooner"
            )
            if not self._stream.has_bookmarks:
                text += f". After a restart it is read again up to its position; {SEEKS}"
            notify("stream_divided", text, severity="info")

    def saved_objects(self) -> dict[str, Any]:
        return {"gossamer.stream": self._stream} if self._stream.has_bookmarks else {}

    def close(self) -> None:
        super().close()
        self._stream.close()

    def use_epochs(self) -> None:
        super().use_epochs()
        if self._examples is None and isinstance(self._user.dataset, IterableDataset):
            self._examples = declared_length(self._user.dataset)
            if self._examples and not self._run.rank:
                notify(
                    "stream_length_assumed",
                    f"an epoch has {self._examples} examples, as the stream's metadata says; if "
                    f"it is filtered, packed or cut, use `run.steps(n)`",
                )

    def _fetch(self, queue: StepQueue, epoch: int, first: int) -> Iterator[tuple[QueuedStep, Any]]:
        for number, step in self._ahead(queue, epoch, first):
            yield step, self._stream.batch(queue.settings.read // self.site_batch + number)

    def _count(self, queue: StepQueue, step: QueuedStep) -> int:
        queue.read += self.site_batch * self.accumulate
        return len(range(self._run.rank, len(step.places), self._run.ranks))

    def _preview(self) -> Iterator[Any]:
        return self._stream.first_pass()
