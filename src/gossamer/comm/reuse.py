"""The host memory of gossip, kept from round to round: fresh pages cost as much as several passes.

An all-reduce needs none of this, as it goes in segments. An edge holds or fails as a whole, so a
peer's whole payload lies in memory before any of it is mixed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor

from gossamer.codec import PLAIN, codec_of
from gossamer.comm.context import Context
from gossamer.sharding import ShardedTensor, elementwise
from gossamer.utils.host_memory import keep_blocks, keeping_blocks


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
    parameters, codec = ctx.replica.parameters, ctx.encoding.codec
    payloads = peers + (peers > 0 and codec != PLAIN)  # the own one too, if it is encoded
    if isinstance(parameters, ShardedTensor) and numel is None:  # ranks decode whole payloads
        _keep_shards(parameters, kind, vectors + payloads)
        yield  # after an error the ranks may be gone; a restart of the method frees the memory
        _keep_shards(parameters, kind, 0)
        return
    numel = numel or parameters.numel()
    whole = numel * parameters.dtype.itemsize
    payload = whole if codec == PLAIN else codec_of(codec).num_bytes(numel)
    with keeping_blocks([whole] * vectors + [payload] * payloads):
        yield


@elementwise()
def _keep_shards(shard: Tensor, kind: str, count: int) -> None:
    keep_blocks(kind, [shard.numel() * shard.dtype.itemsize] * count)
