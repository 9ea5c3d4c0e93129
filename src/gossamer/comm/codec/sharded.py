"""Codecs on sharded vectors: the bytes of a plain vector's payload, however the ranges are cut.

Each rank encodes whole blocks, so the few values of a block that two ranks share are moved first.
For top-k the ranks find the smallest magnitude that is kept by counting, digit by digit.
"""

from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from gossamer.comm.codec.base import LARGEST, as_bytes, check_encodable, check_payload, from_bytes
from gossamer.comm.codec.blocks import BlockCodec
from gossamer.comm.codec.floats import FloatCodec
from gossamer.comm.codec.registry import codec_of
from gossamer.comm.codec.sparse import TopKCodec
from gossamer.training.sharding import (
    LocalShard,
    Placement,
    ShardedTensor,
    ShardGroup,
    call,
    gathered,
    new_sharded,
    on_ranks,
    placed,
)
from gossamer.training.sharding.placement import Numbers

_DIGIT_BITS = 11


def encode_sharded(values: ShardedTensor, name: str) -> Tensor:
    """Return the payload of a codec, sharded too. Raises as `Codec.encode` does."""
    codec = codec_of(name)
    group = values.group
    if not values.numel():
        return codec.encode(gathered(values))
    if isinstance(codec, TopKCodec):
        return _encode_largest(values, codec)
    blocks = block_placement(values.placement, name)
    return call(group, _encode_blocks, placed(group, values, blocks), name)


def decode_sharded(payload: Tensor, name: str, out: ShardedTensor) -> None:
    """Write the values of a plain or sharded payload to `out`. Raises as `Codec.decode` does."""
    codec = codec_of(name)
    group = out.group
    check_payload(payload, out.numel(), codec)
    if not out.numel():
        return
    if isinstance(codec, TopKCodec):
        _decode_largest(payload, codec, out)
        return
    blocks = block_placement(out.placement, name)
    target = out
    if blocks != out.placement:
        target = new_sharded(group, blocks, out.dtype)
    own = placed(group, payload, payload_placement(blocks, name))
    group.call(_decode_blocks, own, name, target)
    if target is not out:
        out.copy_(target)


def _sections(placement: Placement, *lengths: Numbers) -> Placement:
    """Return the placement of a payload of sections, each with so many bytes for each run."""
    return Placement.joined(Placement.of(each, placement.ranks) for each in lengths)


# --------------------------------------------------------------------------------------- blocks


def block_placement(values: Placement, name: str) -> Placement:
    """Return the placement nearest to that of `values` in which each rank has whole blocks."""
    codec = codec_of(name)
    return values.aligned(codec.block if isinstance(codec, BlockCodec) else 1)


@lru_cache(maxsize=1024)  # each merge of a fragment asks the same
def payload_placement(blocks: Placement, name: str) -> Placement:
    """Return the placement of a payload, of which each rank has that of its own blocks."""
    codec = codec_of(name)
    lengths = blocks.lengths
    if isinstance(codec, FloatCodec):
        return _sections(blocks, lengths * codec.dtype.itemsize)
    assert isinstance(codec, BlockCodec)
    scales = -(-lengths // codec.block) * codec.scale_dtype.itemsize
    return _sections(blocks, scales, -(-lengths // codec.values_per_byte))


@on_ranks
def _encode_blocks(group: ShardGroup, values: LocalShard, name: str) -> LocalShard:
    payload = codec_of(name).encode(values.local)
    return LocalShard(payload_placement(values.placement, name), payload)


@on_ranks
def _decode_blocks(group: ShardGroup, payload: LocalShard, name: str, out: LocalShard) -> None:
    if out.local.numel():
        codec_of(name).decode(payload.local.to(out.local.device), out.local)


# ---------------------------------------------------------------------------------------- top-k


def _encode_largest(values: ShardedTensor, codec: TopKCodec) -> Tensor:
    check_encodable(values, codec, LARGEST)
    group = values.group
    placement = values.placement
    threshold, num_ties = _threshold(values, codec.num_kept(values.numel()))
    above, ties = np.zeros((2, len(placement.ranks)), np.int64)
    for rank, counts in enumerate(group.call(_count_by_run, values, threshold)):
        above[placement.ranks == rank], ties[placement.ranks == rank] = counts
    ties = np.diff(np.minimum(np.cumsum(ties), num_ties), prepend=0)  # the first ones are kept
    ties_by_rank = [int(ties[placement.ranks == rank].sum()) for rank in range(group.size)]
    dtype = codec.index_dtype(values.numel())
    payload = _sections(placement, (above + ties) * dtype.itemsize, (above + ties) * 4)
    return call(group, _keep_largest, values, threshold, ties_by_rank, payload)


def _threshold(values: ShardedTensor, count: int) -> tuple[int, int]:
    """Return the bits of the `count`-th largest magnitude, and how many such are among those."""
    known = 0
    high = 8 * values.element_size() - 1  # the bits below are still to be found
    while high:
        low = max(high - _DIGIT_BITS, 0)
        counts = np.sum(values.group.call(_count_digits, values, known, high, low), axis=0)
        from_top = np.cumsum(counts[::-1])
        position = int(np.searchsorted(from_top, count))
        if position:
            count -= int(from_top[position - 1])
        known = known << (high - low) | len(counts) - 1 - position
        high = low
    return known, count


def _magnitude_bits(values: Tensor) -> Tensor:
    """Return integers that have the order of the values' magnitudes."""
    return values.abs().view({2: torch.int16, 4: torch.int32}.get(values.itemsize, torch.int64))


@on_ranks
def _count_digits(
    group: ShardGroup, values: LocalShard, known: int, high: int, low: int
) -> list[int]:
    """Count each digit from bit `low` to `high`, of the magnitudes with `known` above that."""
    bits = _magnitude_bits(values.local)
    if high < 8 * bits.element_size() - 1:
        bits = bits[bits >> high == known]
    digits = (bits >> low).bitwise_and_((1 << high - low) - 1)
    return torch.bincount(digits, minlength=1 << high - low).tolist()


@on_ranks
def _count_by_run(group: ShardGroup, values: LocalShard, threshold: int) -> list[list[int]]:
    """Count the magnitudes above the threshold in each run, and those that equal it."""
    bits = _magnitude_bits(values.local)
    runs = [bits[local] for _, local in values.placement.runs(group.rank)]
    return [
        [int(torch.count_nonzero(is_(run, threshold))) for run in runs]
        for is_ in (torch.gt, torch.eq)
    ]


@on_ranks
def _keep_largest(
    group: ShardGroup,
    values: LocalShard,
    threshold: int,
    ties_by_rank: list[int],
    payload: Placement,
) -> LocalShard:
    bits = _magnitude_bits(values.local)
    is_kept = bits > threshold
    is_kept[torch.nonzero(bits == threshold).view(-1)[: ties_by_rank[group.rank]]] = True
    kept = torch.nonzero(is_kept).view(-1)
    whole, local = _run_starts(values, group.rank)
    indices = kept + (whole - local)[torch.searchsorted(local, kept, right=True) - 1]
    parts = indices.to(TopKCodec.index_dtype(values.placement.numel)), values.local[kept].float()
    return LocalShard(payload, torch.cat([as_bytes(part) for part in parts]))


def _decode_largest(payload: Tensor, codec: TopKCodec, out: ShardedTensor) -> None:
    group = out.group
    placement = out.placement
    dtype = codec.index_dtype(out.numel())
    split = codec.num_kept(out.numel()) * dtype.itemsize
    indices = codec.checked_indices(gathered(payload[:split]), out.numel())
    kept = np.diff(np.searchsorted(indices.numpy(), placement.edges))
    own = placed(group, payload, _sections(placement, kept * dtype.itemsize, kept * 4))
    group.call(_put_largest, own, dtype, out)


@on_ranks
def _put_largest(
    group: ShardGroup, payload: LocalShard, dtype: torch.dtype, out: LocalShard
) -> None:
    out.local.zero_()
    own = payload.local.to(out.local.device)
    if not own.numel():
        return
    split = own.numel() // (dtype.itemsize + 4) * dtype.itemsize
    indices = from_bytes(own[:split], dtype).long()
    whole, local = _run_starts(out, group.rank)
    kept = indices - (whole - local)[torch.searchsorted(whole, indices, right=True) - 1]
    out.local[kept] = from_bytes(own[split:], torch.float32).to(out.local.dtype)


def _run_starts(shard: LocalShard, rank: int) -> tuple[Tensor, Tensor]:
    """Return where a rank's runs begin in the whole vector, and in its local tensor."""
    runs = list(shard.placement.runs(rank))
    whole, local = (
        torch.tensor(
            [run[side].start for run in runs], dtype=torch.int64, device=shard.local.device
        )
        for side in (0, 1)
    )
    return whole, local
