"""The ranks of a site as threads of one process, connected by real gloo groups."""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta

import torch.distributed as dist
from torch import Tensor

from gossamer.training.sharding import Placement, ShardedTensor, ShardGroup, placed


def gloo_groups(size: int) -> list[dist.ProcessGroupGloo]:
    """Return one group on loopback, as each of its ranks sees it."""
    store = dist.HashStore()

    def connect(rank: int) -> dist.ProcessGroupGloo:
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout = timedelta(minutes=5)
        return dist.ProcessGroupGloo(store, rank, size, options)

    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(connect, range(size)))


@contextmanager
def shard_groups(size: int) -> Iterator[list[ShardGroup]]:
    """Yield the `ShardGroup` of each rank; tests compute with the first."""
    groups = [ShardGroup(backend) for backend in gloo_groups(size)]
    try:
        yield groups
    finally:
        for group in groups:
            group.close()


def sharded(group: ShardGroup, values: Tensor, sizes: Sequence[int] = ()) -> ShardedTensor:
    """Return a sharded copy of a vector that consists of tensors of these sizes, and a rest."""
    sizes = [*sizes, values.numel() - sum(sizes)]
    return placed(
        group, values, Placement.joined(Placement.by_rows([n], group.size) for n in sizes)
    )
