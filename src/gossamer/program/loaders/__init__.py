"""Divides a user's data loader over the sites of a run; `Run.prepare` returns these loaders.

Every example should be trained once in an epoch, even if sites fail, join or differ in speed. So
the run has one data order, and each site has a queue of steps that name positions in it (*places*
in the code). A prepared loader turns these positions into the user's batches.

- `prepared` is the base class, which matches the loop's batches with the queued steps.
- `map_loader` reads a map-style dataset, at the indices that `sampling` computes.
- `shard_loader` reads a stream whose shards the run hands out (`shards`, `shard_readers`).
- `stream_loader` reads a fixed part of a stream (`streams`).
- `iterable_loader` reads any other iterable in full, and picks its items by number (`numbered`).
- `user_loader` unwraps and copies the user's `DataLoader`.
- `batch_division` lowers a site's accumulation and micro-batch; `coupling` measures whether the
  latter may shrink.
- `comparison` tells whether sites or ranks have the same data, and how much of it.
- `rank_parts` detects data that the program has already divided over its ranks, and ranks that get
  equal batches from a Trainer's loader.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.program.loaders.iterable_loader import (
    BatchesLoader,
    IteratorLoader,
    UnshardedLoader,
)
from gossamer.program.loaders.map_loader import MapLoader
from gossamer.program.loaders.prepared import LoaderRun, PreparedLoader
from gossamer.program.loaders.rank_parts import with_rank_parts
from gossamer.program.loaders.sampling import EndlessSampler, has_plain_batches, replicas_of
from gossamer.program.loaders.shard_loader import ShardLoader, group_shards
from gossamer.program.loaders.shard_readers import shards_in
from gossamer.program.loaders.stream_loader import StreamLoader
from gossamer.program.loaders.streams import length_of, nodes_of
from gossamer.program.loaders.user_loader import SiteLoader, UserLoader

__all__ = ["LoaderRun", "PreparedLoader", "SiteLoader", "prepared_loader"]


def prepared_loader(loader: object, run: LoaderRun, *, shard: object) -> PreparedLoader:
    """Wrap a user's loader in the `PreparedLoader` subclass that suits its kind of data.

    With `shard`, all sites have the same data and divide it; without, each site has its own. Raises
    `ConfigError` for an unsupported loader.
    """
    if not isinstance(shard, bool):
        raise ConfigError(f"run.prepare: `shard` is True or False; got {shard!r:.60}")
    user = UserLoader(loader)
    if isinstance(loader, SiteLoader):  # whose maker has divided its batch too
        run = replace(run, rank=0, ranks=1)
    elif has_plain_batches(user):
        user.batch = run.division.lower_micro_batch(user.batch)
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
    # A single site that reads an unsharded stream can resume from the stream's `state_dict`.
    has_several_shards = shards and shards.count > 1
    seeks = run.sites == 1 and not has_several_shards and fixed.saved_objects()
    if is_divided and not seeks:
        return UnshardedLoader(user, run, fixed)
    if is_divided and run.site:
        notify(
            "stream_repeated",
            "this run began with one site, and does not divide this stream, so an added site "
            "repeats its examples; resume with more `--workers`",
        )
    return fixed
