"""The loaders that `Run.prepare` returns.

`prepared` counts the loop's batches against the site's queue of steps. `map_loader` fetches them by
the keys of `sampling`, and `stream_loader` from `streams`; both read copies of the `user_loader`.
"""

from __future__ import annotations

from torch.utils.data import IterableDataset

from gossamer.cluster.join.loaders.map_loader import MapLoader
from gossamer.cluster.join.loaders.prepared import LoaderRun, PreparedLoader
from gossamer.cluster.join.loaders.sampling import replicas_of
from gossamer.cluster.join.loaders.shard_loader import ShardLoader
from gossamer.cluster.join.loaders.shards import shards_in
from gossamer.cluster.join.loaders.stream_loader import StreamLoader
from gossamer.cluster.join.loaders.streams import length_of, nodes_of
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.errors import ConfigError
from gossamer.notices import notify

__all__ = ["LoaderRun", "PreparedLoader", "prepared_loader"]


def prepared_loader(loader: object, run: LoaderRun, *, shard: object) -> PreparedLoader:
    """Return the prepared loader of a program's, and tell its caveat. Raises `ConfigError`."""
    if not isinstance(shard, bool):
        raise ConfigError(f"run.prepare: `shard` is True or False; got {shard!r:.60}")
    user = UserLoader(loader)
    # A loader that divides its data over more than the site's ranks has the data of all sites.
    shard = shard or max(replicas_of(user.keys), nodes_of(user.dataset)) > run.ranks
    if (shards := shards_in(user)) is not None:
        return ShardLoader(user, run, shards, shard=shard)
    is_stream = isinstance(user.dataset, IterableDataset) or length_of(user.keys) is None
    prepared = (StreamLoader if is_stream else MapLoader)(user, run, shard=shard)
    if prepared.caveat and not run.rank:
        notify("order_not_guaranteed", prepared.caveat)
    return prepared
