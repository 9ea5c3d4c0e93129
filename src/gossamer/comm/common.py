"""Averages of vectors that were equal on all members before their local steps."""

from functools import partial

import torch
from torch import Tensor

from gossamer.comm.codec import PLAIN
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, Round
from gossamer.core.tensors.host_memory import private
from gossamer.training.layout import has_blocks, new_like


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
