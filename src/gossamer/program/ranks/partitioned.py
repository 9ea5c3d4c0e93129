"""Lets a site exchange tensors that DeepSpeed ZeRO shards by ranges of elements, not by rows.

`Partitioned` wraps one rank's range, and `repartition` moves values between two such shardings.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from gossamer.training.layout import overlap


class Partitioned(Tensor):
    """A sharded tensor that reports its full shape, but stores only this rank's flat range.

    It supports no arithmetic: a `Site` reads and writes it.

    Args:
        local: this rank's elements, flat.
        ranges: each rank's range of the flattened tensor.
    """

    local: Tensor
    ranges: Sequence[slice]

    def __new__(cls, local: Tensor, shape: Sequence[int], ranges: Sequence[slice]) -> Partitioned:
        tensor: Any = Tensor._make_wrapper_subclass(
            cls, shape, dtype=local.dtype, device=local.device
        )
        tensor.local, tensor.ranges = local, ranges
        partitioned: Partitioned = tensor
        return partitioned

    def to_local(self) -> Tensor:
        """Return this rank's elements, as a `DTensor` does."""
        return self.local

    def within(self, elements: slice, rank: int) -> Partitioned:
        """Return a view in which each rank's range is clipped to the flat range `elements`."""
        elements = slice(*elements.indices(self.numel()))
        local = self.local[overlap(elements, self.ranges[rank])]
        return Partitioned(local, self.shape, clipped(self.ranges, elements))

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if func is not torch.ops.aten.detach.default:
            return NotImplemented
        return cls(args[0].local, args[0].shape, args[0].ranges)


class Part(NamedTuple):
    """This rank's elements of a flattened tensor, and the range that each rank has."""

    values: Tensor
    ranges: Sequence[slice]

    def within(self, rank: int, other: slice) -> Tensor:
        """Return a view of this rank's values that lie in the range `other` of the full tensor."""
        return self.values[overlap(other, self.ranges[rank])]


def clipped(ranges: Sequence[slice], to: slice) -> tuple[slice, ...]:
    """Clip the ranks' consecutive ranges to the range `to`; some may become empty."""
    cuts = [to.start, *(min(max(held.stop, to.start), to.stop) for held in ranges)]
    return tuple(map(slice, cuts, cuts[1:], strict=False))


def repartition(pairs: Iterable[tuple[Part, Part]], group: dist.ProcessGroup) -> None:
    """Copy tensors from one sharding over the ranks to another, sending each element at most once.

    Args:
        pairs: this rank's source and target shard of each tensor, of one dtype and device.
    """
    rank, peers = group.rank(), dist.get_process_group_ranks(group)
    transfers, kept = [], []
    for source, target in pairs:
        for other, peer in enumerate(peers):
            sent = source.within(rank, target.ranges[other])
            received = target.within(rank, source.ranges[other])
            if other == rank:
                kept.append((received, sent))
                continue
            if sent.numel():
                transfers.append(dist.P2POp(dist.isend, sent, peer, group))
            if received.numel():
                transfers.append(dist.P2POp(dist.irecv, received, peer, group))
    pending = dist.batch_isend_irecv(transfers) if transfers else []
    for received, sent in kept:
        received.copy_(sent)
    for work in pending:
        work.wait()
