"""A site's shard of torchtitan's data, and its position in that shard."""

from collections.abc import Iterator
from functools import partial
from importlib import import_module
from typing import Any

from gossamer.notices import notify
from gossamer.torchtitan.wrapping import wrapped


class SiteData(Iterator[Any]):
    """The batches of one rank, from a loader that shards over the ranks of all sites.

    Args:
        build: torchtitan's call that makes the loader, with `dp_rank` and `dp_world_size`.
    """

    def __init__(self, build: partial[Any], site: int, num_sites: int) -> None:
        self._site, self._num_sites = site, num_sites
        self._rank: int = build.keywords["dp_rank"]
        self.num_ranks: int = build.keywords["dp_world_size"]
        index, count = site * self.num_ranks + self._rank, num_sites * self.num_ranks
        self._shard = [index, count]
        if "snapshot_every_n_steps" in build.keywords:  # else a resume reads all earlier batches
            build = partial(build, snapshot_every_n_steps=1)
        splitting = import_module("datasets.distributed")
        with wrapped(splitting, "_split_by_node_iterable_dataset", self._split_stream):
            self.loader = build(dp_rank=index, dp_world_size=count)
        self._batches: Iterator[Any] | None = None
        self.has_checkpoint = False  # a state has been loaded

    def _split_stream(self, split: partial[Any]) -> Any:
        """Split a stream between the sites first, and then between this site's ranks.

        A stream is dealt out in turns, so sites with unequal numbers of ranks would overlap.
        """
        (stream,) = split.args
        if stream.num_shards < self._num_sites:
            return split(rank=self._rank * self._num_sites + self._site)
        files = stream.shard(self._num_sites, self._site, contiguous=False)
        return split.func(
            files, **split.keywords | {"rank": self._rank, "world_size": self.num_ranks}
        )

    def __next__(self) -> Any:
        if self._batches is None:
            self._batches = iter(self.loader)
        return next(self._batches)

    def state_dict(self) -> dict[str, Any]:
        """Return the shard and the position in it."""
        return {"shard": self._shard, "position": self._stateful().state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position with the next batch, unless it is of another shard."""
        self.has_checkpoint = True
        if state["shard"] != self._shard:
            notify(
                "data_shards_changed",
                f"the data had {state['shard'][1]} shards and now has {self._shard[1]}, one for "
                f"each data-parallel rank of each site: the new ones are read from the start",
            )
            return
        self._stateful().load_state_dict(state["position"])
        self._batches = None

    def _stateful(self) -> Any:
        """Return the loader, without the layer in which torchtitan before 0.4 pickles its state."""
        owner = next(kind for kind in type(self.loader).__mro__ if "state_dict" in vars(kind))
        pickles = owner.__name__ == "ParallelAwareDataloader"
        return super(owner, self.loader) if pickles else self.loader
