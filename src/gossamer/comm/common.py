"""Averages from a common point: a vector that all members held before their local steps.

Under a codec, parameters are sent as differences to such a point. A codec's error is relative to
the largest values of a block. A round of fine-tuning changes a weight by less than that, so
encoding the weights themselves would round the round away.

- Gossip has other partners in each round, so its common point is fixed: the *origin*, which is the
  parameters with which the codec's first round began. What a payload loses stays with its sender,
  and is in its next payload (`PeerView`).
- A global average encodes the differences to its own last result (`average_points`).
- For syncers see `gossamer.decoupled.updates.downlink`.
"""

import zlib
from functools import partial

import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.codec import PLAIN
from gossamer.comm.coding import AS_IS
from gossamer.comm.collectives import all_reduce_until_complete, average_survivors, continue_with
from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.traffic import CONTROL
from gossamer.core.tensors.host_memory import private
from gossamer.training.layout import blocks_of, copy_of, has_blocks, new_like
from gossamer.training.sharding import elementwise

ORIGIN = "origin"
_LAST_MEAN = "last_mean"  # in `residuals`, which no donor hands on
_MARK_BITS = 32
_STALE_ROUNDS_MAX = 4


class CommonVectors:
    """Vectors that are equal on all members now, and are to be averaged after local steps.

        common = CommonVectors(ctx, x, w)
        ...                                             # local steps on x and w
        agreed = await common.average(round_, "points")

    A codec encodes how far they have moved, as with few bits it would put the vectors themselves on
    a coarse grid. That needs a copy of them as they are now; without a codec there is none.

    Args:
        vectors: flat [n] each; `average` writes to them.
    """

    def __init__(self, ctx: Context, *vectors: Tensor) -> None:
        self._ctx = ctx
        self._vectors = vectors
        self._start = None if ctx.encoding.codec == PLAIN else private(torch.cat(vectors))

    async def average(self, round_: Round, kind: str) -> Round:
        """Replace each vector by its mean over the members; see `all_reduce_until_complete`."""
        ctx = self._ctx
        count = len(self._vectors)
        values = await ctx.compute(self._moved)
        again = partial(self._moved, values)
        agreed = await all_reduce_until_complete(
            ctx, round_, kind, values, parts=count, again=again
        )
        if len(agreed.members.workers) > 1:  # else they are their own mean, to the last bit
            await ctx.compute(self._move, values)
        return agreed

    def _moved(self, out: Tensor | None = None) -> Tensor:
        """Return the vectors, or how far they have moved."""
        first = self._vectors[0]
        count = len(self._vectors)
        if out is None and has_blocks(first):
            out = new_like(first.expand(count, -1)).view(-1)
        values = first.new_empty(count * len(first)) if out is None else out
        for part, vector in zip(values.chunk(count), self._vectors, strict=True):
            part.copy_(vector)
        return values if self._start is None else values.sub_(self._start)

    def _move(self, values: Tensor) -> None:
        """Set the vectors from the average of what `_moved` returned."""
        if self._start is not None:
            values.add_(self._start)
        for vector, mean in zip(self._vectors, values.chunk(len(self._vectors)), strict=True):
            vector.copy_(mean)


async def prepare_differences(ctx: Context, round_: Round, state: MethodState) -> None:
    """Before a round: give the state the origin that its codec needs, or free what it does not."""
    encoding = ctx.encoding
    if not encoding.has_points:
        state.codec_origin = None
        state.residuals.pop(_LAST_MEAN, None)
    elif encoding.needs_origin and state.codec_origin is None:
        origin = await ctx.compute(copy_of, ctx.replica.parameters)
        if round_.index:  # the run was resumed with a codec, and its workers have moved apart
            again = partial(origin.copy_, ctx.replica.parameters)
            await all_reduce_until_complete(ctx, round_, ORIGIN, origin, coding=AS_IS, again=again)
        state.codec_origin = origin


async def average_points(
    ctx: Context, round_: Round, kind: str, point: Tensor, state: MethodState
) -> Tensor:
    """Return the mean of the members' parameters [P] in new memory; see `average_survivors`.

    With a codec, `state` keeps the result for the next call. If the members' last results differ,
    as after a join, the parameters are sent exactly.
    """
    mean = new_like(point)
    if not ctx.encoding.has_points:
        await average_survivors(ctx, round_, kind, point, out=mean)
        return mean
    if _LAST_MEAN not in state.residuals:
        state.residuals[_LAST_MEAN] = await ctx.compute(copy_of, point)
    last = state.residuals[_LAST_MEAN]
    group, are_equal = await _compare(ctx, round_, f"{kind}_marks", last)
    continue_with(ctx, round_.tag(kind), round_.members.workers, group)
    if not are_equal:
        await average_survivors(ctx, round_, kind, point, group=group, out=mean, coding=AS_IS)
        await ctx.compute(last.copy_, mean)
        return mean
    await ctx.compute(torch.sub, point, last, out=mean)
    survivors = await average_survivors(ctx, round_, kind, mean, group=group)
    # A worker that was left out lacks this mean. Keeping the older one saves an exact round.
    is_kept = survivors == round_.members.workers or (round_.index + 1) % _STALE_ROUNDS_MAX == 0
    await ctx.compute(_add_last_, mean, last, is_kept)
    return mean


async def _compare(
    ctx: Context, round_: Round, kind: str, values: Tensor
) -> tuple[tuple[int, ...], bool]:
    """Return the members that were reached, and whether all of them hold the same `values`."""
    mark = zlib.crc32(str(await ctx.compute(checksum, values)).encode())
    bits = torch.tensor([float(mark >> bit & 1) for bit in range(_MARK_BITS)], device="cpu")
    group = await average_survivors(ctx, round_, kind, bits, traffic=CONTROL)
    return group, float(torch.minimum(bits, 1 - bits).max()) < 0.5 / len(round_.members.workers)


@elementwise()
def _add_last_(moved: Tensor, last: Tensor, replaces_last: bool) -> None:
    if not moved.is_meta:
        for block, of_last in blocks_of(moved, last):
            block.add_(of_last)
            if replaces_last:
                of_last.copy_(block)
