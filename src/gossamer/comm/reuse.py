"""Host memory that gossip and learners keep for reuse: fresh pages cost as much as several passes.

An all-reduce needs none of this, as it goes in segments. An edge holds or fails as a whole, so a
peer's whole payload lies in memory before any of it is mixed.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from torch import Tensor

from gossamer.comm.codec import PLAIN, codec_of
from gossamer.comm.codec.kernels import LARGE_VALUES
from gossamer.comm.context import Context
from gossamer.comm.mixing.fragments import Fragment
from gossamer.core.tensors.host_memory import keep_blocks, keeping_blocks
from gossamer.training.sharding import LocalShard, ShardedTensor, ShardGroup, elementwise, on_ranks


@contextmanager
def reusing_memory(
    ctx: Context, kind: str, *, peers: int, vectors: int = 0, numel: int | None = None
) -> Iterator[None]:
    """Let a mix reuse the memory that it has freed in the round before.

    Args:
        kind: the mix, as in the ledger.
        peers: the number of workers with which it exchanges its whole vector at once.
        vectors: the number of further such vectors that it makes and frees.
        numel: their length, if not P.
    """
    parameters = ctx.replica.parameters
    codec = ctx.encoding.codec
    payloads = peers + (peers > 0 and codec != PLAIN)  # the own one too, if it is encoded
    if isinstance(parameters, ShardedTensor) and numel is None:  # ranks decode whole payloads
        _keep_shards(parameters, kind, vectors + payloads)
        del parameters  # they may move to a device
        yield  # after an error the ranks may be gone; a restart of the method frees the memory
        _keep_shards(ctx.replica.parameters, kind, 0)
        return
    numel = numel or parameters.numel()
    whole = numel * parameters.dtype.itemsize
    payload = whole if codec == PLAIN else codec_of(codec).num_bytes(numel)
    del parameters
    with keeping_blocks([whole] * vectors + [payload] * payloads):
        yield


def _fragments_under_way(num_fragments: int) -> int:
    """Return how many copies and updates a learner usually holds at once.

    Where merges are a few steps apart, each step copies and updates several fragments. Memory is
    kept only for as many as there have been.
    """
    return max(3, num_fragments // 2)


@contextmanager
def reusing_fragments(anchor: Tensor, fragments: Sequence[Fragment]) -> Iterator[None]:
    """Let a large model's learner copy and decode fragments into the memory of earlier ones."""
    count = _fragments_under_way(len(fragments))
    if anchor.numel() < LARGE_VALUES:
        del anchor  # it may move to a device
        yield
    elif isinstance(anchor, ShardedTensor):
        ranges = [[(piece.start, piece.stop) for piece in part.slices] for part in fragments]
        group = anchor.group
        group.post(_keep_fragments, anchor, ranges, count)
        del anchor
        yield  # after an error the ranks may be gone
        group.post(_free_fragments)
    else:
        largest = max(part.numel for part in fragments) * anchor.itemsize
        del anchor
        with keeping_blocks([largest] * count):
            yield


@on_ranks
def _free_fragments(group: ShardGroup) -> None:
    keep_blocks("fragments", [])


@on_ranks
def _keep_fragments(
    group: ShardGroup, anchor: LocalShard, ranges: list[list[list[int]]], count: int
) -> None:
    def own_numel(start: int, stop: int) -> int:
        return anchor.placement.within(start, stop).local_numel(group.rank)

    largest = max(sum(own_numel(*ends) for ends in part) for part in ranges)
    keep_blocks("fragments", [largest * anchor.local.itemsize] * count)


@elementwise()
def _keep_shards(shard: Tensor, kind: str, count: int) -> None:
    keep_blocks(kind, [shard.numel() * shard.dtype.itemsize] * count)
