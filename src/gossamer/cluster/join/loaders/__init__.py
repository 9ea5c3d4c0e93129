"""The loaders that `Run.prepare` returns.

`prepared` counts the loop's batches against the site's queue of steps. `map_loader` fetches them by
the keys of `sampling`, and `stream_loader` from `streams`; both read copies of the `user_loader`.
`iterable_loader` reads any other iterable, whose items are `numbered`. `rank_parts` finds out
whether the program has divided its data over the ranks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from gossamer.cluster.join.loaders.iterable_loader import (
    BatchesLoader,
    IteratorLoader,
    UnshardedLoader,
)
from gossamer.cluster.join.loaders.map_loader import MapLoader
from gossamer.cluster.join.loaders.prepared import LoaderRun, PreparedLoader
from gossamer.cluster.join.loaders.rank_parts import with_rank_parts
from gossamer.cluster.join.loaders.sampling import EndlessSampler, replicas_of
from gossamer.cluster.join.loaders.shard_loader import ShardLoader, group_shards
from gossamer.cluster.join.loaders.shard_readers import shards_in
from gossamer.cluster.join.loaders.stream_loader import StreamLoader
from gossamer.cluster.join.loaders.streams import length_of, nodes_of
from gossamer.cluster.join.loaders.user_loader import SiteLoader, UserLoader
from gossamer.errors import ConfigError
from gossamer.notices import notify

__all__ = ["LoaderRun", "PreparedLoader", "SiteLoader", "prepared_loader"]


def prepared_loader(loader: object, run: LoaderRun, *, shard: object) -> PreparedLoader:
    """Return the prepared loader of a program's. Raises `ConfigError`."""
    if not isinstance(shard, bool):
        raise ConfigError(f"run.prepare: `shard` is True or False; got {shard!r:.60}")
    user = UserLoader(loader)
    run = replace(run, rank=0, ranks=1) if isinstance(loader, SiteLoader) else run
    # A loader that divides its data over more than the site's ranks has the data of all sites.
    if max(replicas_of(user.keys), nodes_of(user.dataset)) > run.ranks:
        shard = True
    elif run.ranks > 1 and run.compares_ranks and not user.is_plain:
        run = with_rank_parts(run, user)
    is_divided = shard and not run.is_alone
    shards = shards_in(user)
    if is_divided and not user.is_map_style and not user.is_plain:
        obstacle = group_shards(shards, user, run)
        if shards and not obstacle:
            return ShardLoader(user, run, shards)
        if run.site == 1 and not run.rank:  # the first site that reads the stream a second time
            notify(
                "stream_read_whole",
                f"each site reads the whole stream, because {obstacle}. That takes "
                f"{max(2, run.sites)} times the downloads and preprocessing of the program alone, "
                f"and a restarted site reads from the beginning up to its position",
                severity="info",
            )
    if user.is_plain or (is_divided and user.of_library is user.loader):  # litdata's own loader
        kind = IteratorLoader if isinstance(user.given, Iterator) else BatchesLoader
        return kind(user, run, shard=shard)
    if user.is_map_style and length_of(user.keys) is not None:
        with suppress(EndlessSampler):
            return MapLoader(user, run, shard=shard)
    fixed = StreamLoader(user, run, shards, shard=shard)
    # A lone reader of a stream without shards resumes from its bookmarks.
    seeks = run.sites == 1 and not (shards and shards.count > 1) and fixed.saved_objects()
    if is_divided and not seeks:
        return UnshardedLoader(user, run, ShardLoader(user, run, shards) if shards else fixed)
    if is_divided and run.site:
        notify(
            "stream_repeated",
            "the run's one planned site reads this stream by its `state_dict`, so an added site "
            "repeats its examples; resume with more `--workers`",
        )
    return fixed
