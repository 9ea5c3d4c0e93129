"""The outer gradient (pseudo-gradient), its all-reduce, and the outer step.

All workers of DiLoCo hold the same bits of the anchor and its outer momentum. With a codec a donor
sends them rounded, which halves the state transfer. The joiner sets a flag in its first vote; on
that flag all workers round their own in the same way, once, before the outer step, and so hold the
same bits again. A run without a joiner never rounds. The anchor changes by at most 2^-16 of its
size.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.comm.all_reduce.agreement import Flag
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.manifest import Writing, round_as_sent_
from gossamer.comm.shown import non_finite
from gossamer.core.tensors.values import is_finite
from gossamer.outer.nesterov import nesterov_step_
from gossamer.training.layout import blocks_of
from gossamer.training.sharding import elementwise

ROUNDED_ANCHOR: dict[str, Writing] = {
    "parameters": "fp24",
    "state.momentum": "bf16",
    "moments.*.exp_avg": "zero",
}
"""The formats in which a joiner receives an `AnchorState`, for `Method.rounded_for_joiners`.

With a byte for Adam's second moment these are six bytes a parameter. The first moment is of the
donor's last ten batches, and the joiner soon has its own.
"""


@dataclass(kw_only=True)
class AnchorState(MethodState):
    """A state that is equal on all workers, and that a joiner may receive rounded.

    Args:
        anchor: the last agreed parameters [P].
        momentum: the outer momentum [P].
        is_rounded: both are a donor's with fewer bits, and the others have yet to round theirs.
    """

    anchor: Tensor
    momentum: Tensor
    is_rounded: bool = False

    def note_rounded(self) -> None:
        self.is_rounded = True


async def outer_gradient(ctx: Context, start: Tensor, *, just_trained: bool = False) -> Tensor:
    """Return `start` [P] minus the replica's parameters, in `ctx.scratch()`.

    Args:
        just_trained: none of the three was written to since `ctx.train`, which may save a pass.

    Raises `NonFiniteError` unless it is finite.
    """
    if just_trained and (measured := ctx.measured_update(start)) is not None:
        return measured
    delta = ctx.scratch()
    is_usable = await ctx.compute(_subtract, start, ctx.replica.parameters, delta)
    if not is_usable:
        raise non_finite(ctx, "outer gradient")
    return delta


async def average_outer_gradient(
    ctx: Context,
    round_: Round,
    state: AnchorState,
    delta: Tensor,
    *,
    again: Callable[[], object],
    compresses: bool,
) -> Round:
    """All-reduce `delta` in place, and round `state` if a member has received it rounded.

    Args:
        delta: from `outer_gradient`, which has checked it.
        again: see `all_reduce_mean`.
        compresses: `Method.compresses`. If false, joiners get exact values, and votes have no flag.

    Returns and raises as `all_reduce_until_complete`.
    """
    flag = Flag(state.is_rounded) if compresses else None
    agreed = await all_reduce_until_complete(
        ctx, round_, "outer", delta, again=again, flag=flag, is_finite=True
    )
    if flag is not None and flag.is_set:
        await ctx.compute(round_as_sent_, state.anchor, ROUNDED_ANCHOR["parameters"])
        await ctx.compute(round_as_sent_, state.momentum, ROUNDED_ANCHOR["state.momentum"])
        state.is_rounded = False
    return agreed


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


@elementwise(all)
def _subtract(start: Tensor, end: Tensor, out: Tensor) -> bool:
    """Write `start - end` to `out`; stop and return False at a value that is not finite."""
    if out.is_meta:  # nothing to compute, and torch works out shapes at length
        return True
    return all(is_finite(torch.sub(a, b, out=c)) for a, b, c in blocks_of(start, end, out))
