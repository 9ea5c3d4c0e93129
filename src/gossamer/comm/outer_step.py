"""The arithmetic before and after a round's average, each in one pass over the vectors.

Each function stands for two calls of `Context.compute`. Those are events of a tape, so the second
call is still made, without work: tapes of earlier releases replay.
"""

from __future__ import annotations

import torch
from torch import Tensor

from gossamer.comm.context import Context
from gossamer.comm.shown import non_finite
from gossamer.outer.nesterov import nesterov_step_
from gossamer.training.layout import blocks_of
from gossamer.utils.tensors import as_one_call, is_finite


async def outer_gradient(ctx: Context, start: Tensor) -> Tensor:
    """Return `start` [P] minus the replica's parameters, in `ctx.scratch()`.

    Raises `NonFiniteError` unless it is finite.
    """
    delta = ctx.scratch()
    is_usable = await ctx.compute(_subtract, start, ctx.replica.parameters, delta)
    await ctx.compute(_nothing)
    if not is_usable:
        raise non_finite(ctx, "outer gradient")
    return delta


async def outer_step(
    ctx: Context,
    point: Tensor,
    velocity: Tensor,
    delta: Tensor,
    *,
    learning_rate: float,
    momentum: float,
) -> None:
    """Do `nesterov_step_`, and set the replica's parameters to the new point."""
    await ctx.compute(
        nesterov_step_,
        point,
        velocity,
        delta,
        learning_rate=learning_rate,
        momentum=momentum,
        copy_to=ctx.replica.parameters,
        frozen=ctx.replica.frozen,
    )
    await ctx.compute(_nothing)


@as_one_call
def _subtract(start: Tensor, end: Tensor, out: Tensor) -> bool:
    """Write `start - end` to `out`; stop and return False at a value that is not finite."""
    if out.is_meta:  # nothing to compute, and torch works out shapes at length
        return True
    return all(is_finite(torch.sub(a, b, out=c)) for a, b, c in blocks_of(start, end, out))


def _nothing() -> None:
    """Do no work; see the module's docstring."""
