"""The sharing of tensors that are close to the final model, such as a best checkpoint or an EMA.

Members compare each tensor's checksum, and it takes the cheapest way that keeps its quality:

1. Nothing is sent if all have the tensor, or if it equals its *base*: a tensor of the final model.
2. A matrix goes as its difference from the base, in eight bits. The error is about 1 % of that
   difference, and no value leaves the tensor's range, which a loop may have clamped.
3. The rest goes exactly: small tensors, and those that are far from their base or lack one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.codec.payloads import PLAIN
from gossamer.comm.checks import checksum
from gossamer.comm.context import Context
from gossamer.comm.fetched_mean import FinalGroup
from gossamer.comm.shown import non_finite
from gossamer.comm.transfers import announced
from gossamer.errors import PayloadCorrupt
from gossamer.sharding import gathered

DIFFERENCE_CODEC = "int8"
FEW_VALUES = 1 << 16  # take no time on any link, and so are not rounded
_CHECKSUMS = 2**40 - 87  # a prime, small enough for `FinalGroup.gather`
_ABSENT = -1  # in place of a checksum
_BATCH_VALUES = 1 << 26  # that a site's rank 0 holds at once
_DISTANCE_MAX = 2.0  # from the base, as a multiple of a tensor's norm
_CHANCE_ZEROS = 1e-3  # a larger share of a tensor's values is zero on purpose


@dataclass(frozen=True)
class FinalTensor:
    """One member's side of a tensor to share. Its tensors may be sharded, or on any device.

    Args:
        dtype: a floating-point type, in which it is averaged.
        own: this member's values; only one that is no source may lack them.
        take: is given the result as a vector, unless that equals `own` at all members.
        base: returns the final model's values.
    """

    shape: tuple[int, ...]
    dtype: torch.dtype
    own: Tensor | None
    take: Callable[[Tensor], object]
    base: Callable[[], Tensor] | None = None
    is_buffer: bool = False

    def is_spoilt(self, values: Tensor) -> bool:
        """Return whether weights have a NaN. An EMA may include infinite attention masks."""
        return not self.is_buffer and bool(values.isnan().any())

    @property
    def numel(self) -> int:
        return math.prod(self.shape)

    def read_own(self) -> Tensor:
        """Return `own` as a vector in host memory."""
        assert self.own is not None
        return gathered(self.own).reshape(-1).to("cpu", self.dtype)

    def read_base(self) -> Tensor:
        """Return `base` as a vector in host memory."""
        assert self.base is not None
        return gathered(self.base()).reshape(-1).to("cpu", self.dtype)


class _Marks(NamedTuple):
    """A member's description of a tensor; it has a range only if it `may_round`."""

    own: float
    base: float
    may_round: float = False
    lowest: float = 0.0
    highest: float = 0.0


class _Sent(NamedTuple):
    """A tensor that has to travel; one with `bounds` goes as a rounded difference."""

    tensor: FinalTensor
    bounds: tuple[float, float] | None = None

    @property
    def num_bytes(self) -> int:
        return self.tensor.numel * (1 if self.bounds else self.tensor.dtype.itemsize)


async def share_tensors(
    group: FinalGroup, tensors: Sequence[FinalTensor], shares: Mapping[int, float], name: str
) -> None:
    """Give all members the same bits for the weighted mean of some members' tensors.

    Raises `MemberLost`, after which the results so far are invalid.

    Args:
        shares: the weight of each source; their sum is 1.
        name: of the tensors for the user, such as "EMA".
    """
    ctx = group.ctx
    differing = await _differing(group, [tensor for tensor in tensors if tensor.numel])
    if not differing:
        return
    sent = await _compare(group, differing, shares)
    if sum(each.tensor.numel for each in sent) <= FEW_VALUES:
        sent = [_Sent(each.tensor) for each in sent]
    # A member fetches its own chunk from each other source, and then the other chunks.
    copies = 1 if len(shares) == 1 else 1 + (len(shares) - 2) / len(group.members)
    num_bytes = copies * sum(each.num_bytes for each in sent)
    with announced(ctx, f"sharing the {name}", num_bytes) as transfer:
        for batch in _batches(sent):
            values = await ctx.compute(_pack, ctx, batch, name, is_source=ctx.worker in shares)
            await group.average(values, shares, DIFFERENCE_CODEC if batch[0].bounds else PLAIN)
            await ctx.compute(_unpack, batch, values)
            transfer.advance(copies * sum(each.num_bytes for each in batch))


async def _differing(group: FinalGroup, tensors: Sequence[FinalTensor]) -> list[FinalTensor]:
    """Return the tensors that not all members have; only their bases need be read from disk."""

    def own_checksum(tensor: FinalTensor) -> int:
        return _ABSENT if tensor.own is None else _checksum_of(tensor.read_own())

    rows = await group.gather([await group.ctx.compute(own_checksum, each) for each in tensors])
    by_tensor = zip(tensors, *rows.values(), strict=True)
    return [tensor for tensor, *checksums in by_tensor if len(set(map(round, checksums))) > 1]


async def _compare(
    group: FinalGroup, tensors: Sequence[FinalTensor], shares: Mapping[int, float]
) -> list[_Sent]:
    """Return the tensors that have to travel, and take those that equal their base."""
    ctx = group.ctx
    own = [await ctx.compute(_marks_of, tensor) for tensor in tensors]
    rows = await group.gather([number for marks in own for number in marks])
    width = len(_Marks._fields)
    sent = []
    for index, tensor in enumerate(tensors):
        span = slice(index * width, (index + 1) * width)
        of_all = [_Marks(*row[span]) for row in rows.values()]
        of_sources = [_Marks(*rows[source][span]) for source in shares]
        bases = {round(marks.base) for marks in of_all}
        has_base = len(bases) == 1 and _ABSENT not in bases
        if has_base and bases == {round(marks.own) for marks in of_sources}:
            await ctx.compute(tensor.take, await ctx.compute(tensor.read_base))
        elif has_base and all(marks.may_round for marks in of_sources):
            lowest = min(marks.lowest for marks in of_sources)
            highest = max(marks.highest for marks in of_sources)
            sent.append(_Sent(tensor, (lowest, highest)))
        else:
            sent.append(_Sent(tensor))
    return sent


def _marks_of(tensor: FinalTensor) -> _Marks:
    own = None if tensor.own is None else tensor.read_own()
    base = None if tensor.base is None else tensor.read_base()
    marks = _Marks(_checksum_of(own), _checksum_of(base))
    is_small_vector = len(tensor.shape) < 2 and tensor.numel <= FEW_VALUES
    if own is None or base is None or is_small_vector or not _bears_rounding(own, base):
        return marks
    return marks._replace(may_round=True, lowest=float(own.min()), highest=float(own.max()))


def _checksum_of(values: Tensor | None) -> int:
    return _ABSENT if values is None else checksum(values) % _CHECKSUMS


def _bears_rounding(own: Tensor, base: Tensor) -> bool:
    """Return False if the base has diverged, or if rounding would fill in pruned weights."""
    is_near = torch.dist(own, base) < _DISTANCE_MAX * own.norm()
    lost_zeros = torch.count_nonzero((own == 0) & (base != 0))
    return bool(is_near and lost_zeros <= _CHANCE_ZEROS * len(own))


def _batches(sent: Sequence[_Sent]) -> Iterator[list[_Sent]]:
    """Yield tensors that can travel as one vector, as each exchange costs several round trips."""
    by_format: dict[tuple[bool, torch.dtype], list[_Sent]] = {}
    for each in sent:
        by_format.setdefault((each.bounds is None, each.tensor.dtype), []).append(each)
    for alike in by_format.values():
        batch: list[_Sent] = []
        num_values = 0
        for each in alike:
            if batch and num_values + each.tensor.numel > _BATCH_VALUES:
                yield batch
                batch = []
                num_values = 0
            batch.append(each)
            num_values += each.tensor.numel
        yield batch


def _pack(ctx: Context, batch: Sequence[_Sent], name: str, *, is_source: bool) -> Tensor:
    sizes = [each.tensor.numel for each in batch]
    values = torch.empty(sum(sizes), dtype=batch[0].tensor.dtype, device="cpu")
    if not is_source:
        return values
    for (tensor, bounds), part in zip(batch, torch.split(values, sizes), strict=True):
        part.copy_(tensor.read_own())
        if bounds:
            part.sub_(tensor.read_base())
        if tensor.is_spoilt(part):
            raise non_finite(ctx, name)
    return values


def _unpack(batch: Sequence[_Sent], values: Tensor) -> None:
    sizes = [each.tensor.numel for each in batch]
    for (tensor, bounds), part in zip(batch, torch.split(values, sizes), strict=True):
        if bounds:
            part.add_(tensor.read_base()).clamp_(*bounds)
        if tensor.is_spoilt(part):
            raise PayloadCorrupt("a peer has sent weights that are not finite")
        tensor.take(part)
