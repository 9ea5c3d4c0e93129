"""Averages of one slice of the model in each round, during training, as in Streaming DiLoCo.

All workers hold the same global weights g and momentum v. With x at the round's start, on a slice:

    sent  = round(g - x)                    what rounding loses stays in x
    mean  = all-reduce of sent              during the inner steps, with error feedback
    step  = Nesterov(mean, v)
    g    <- g - step;   x <- x + sent - step

Few bits suffice only for differences to recent weights that both ends hold. Gossip has none, as
its partners change, and would send eight bits for a worse mix.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor

from gossamer.comm.coding import Coding
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import OPTIONAL, Context, MethodState, Round
from gossamer.comm.manifest import round_as_sent_
from gossamer.comm.shown import encoding_errors
from gossamer.comm.slow_links.slice_sizes import FINAL_CODEC, SLICE_CODEC
from gossamer.outer.nesterov import nesterov_step_on_
from gossamer.outer.rule import OuterValues
from gossamer.training.layout import copy_of, gather, new_like, scatter, subtract_from_

KIND = "slice"  # of its messages, and the name of its residual


@dataclass(kw_only=True)
class SliceState(MethodState):
    """The state of a method that turns to slices on slow links.

    Args:
        momentum: the outer momentum [P]: the method's own, and then v.
        probed_rounds: the number of rounds in which the links were probed.
        global_weights: g [P]; None while the method does its own exchanges.
        last_slice: the fields of `gossamer.comm.slow_links.link_fit.SliceRecord`.
    """

    momentum: Tensor
    probed_rounds: int = field(default=0, metadata=OPTIONAL)
    global_weights: Tensor | None = field(default=None, metadata=OPTIONAL)
    last_slice: list[float] = field(default_factory=list, metadata=OPTIONAL)


def global_weights_of(state: MethodState | None) -> Tensor | None:
    """Return g, if a run averages slices."""
    return state.global_weights if isinstance(state, SliceState) else None


class SliceAverage:
    """One round's average: `exchange` during training, then `apply`."""

    _sent: Tensor
    _mean: Tensor

    def __init__(self, ctx: Context, state: SliceState, slices: Sequence[slice]) -> None:
        assert state.global_weights is not None
        self._ctx = ctx
        self._state = state
        self._weights = state.global_weights
        self._slices = slices

    async def exchange(self, round_: Round, point: Tensor) -> Round:
        """Average the outer gradients at `point`, which is x; return as an all-reduce does."""
        ctx = self._ctx
        with encoding_errors(ctx, KIND):
            self._sent = await ctx.compute(self._rounded_gradient, point)
        self._mean = await ctx.compute(copy_of, self._sent)
        residuals = self._state.residuals
        if KIND not in residuals:
            residuals[KIND] = await ctx.compute(lambda: new_like(point).zero_())
        residual = await ctx.compute(gather, residuals[KIND], self._slices)
        coding = Coding(SLICE_CODEC, residual=residual)
        again = partial(self._mean.copy_, self._sent)
        round_ = await all_reduce_until_complete(
            ctx, round_, KIND, self._mean, coding=coding, again=again, is_finite=True
        )
        await ctx.compute(scatter, residuals[KIND], self._slices, residual)
        return round_

    def _rounded_gradient(self, point: Tensor) -> Tensor:
        values = gather(point, self._slices)
        if values.is_meta:
            return values
        gradient = subtract_from_(self._weights, self._slices, values)
        vector = Coding(SLICE_CODEC).of(gradient)
        return vector.decode(vector.encode(gradient), gradient)

    def apply(self, outer: OuterValues) -> None:
        """Take the outer step, in the global weights and in the replica's parameters."""
        replica = self._ctx.replica
        slices = self._slices
        if replica.parameters.is_meta:
            return
        unsent = subtract_from_(self._weights, slices, gather(replica.parameters, slices))
        unsent.sub_(self._sent)
        nesterov_step_on_(
            self._weights,
            self._state.momentum,
            slices,
            self._mean,
            learning_rate=outer.outer_learning_rate,
            momentum=outer.outer_momentum,
            frozen=replica.frozen,
            portable=True,
        )
        scatter(replica.parameters, slices, subtract_from_(self._weights, slices, unsent))
        for piece in slices:  # a joiner may get it so, and must have the same bits
            round_as_sent_(self._state.momentum[piece], "bf16")


async def average_unsent(
    ctx: Context, round_: Round, kind: str, state: MethodState, *, step: int
) -> Round:
    """Set the parameters to g plus the mean of all that it lacks; return as an all-reduce does."""
    weights = global_weights_of(state)
    assert weights is not None
    parameters = ctx.replica.parameters
    unsent = new_like(parameters)

    def subtract() -> None:
        if not unsent.is_meta:
            torch.sub(weights, parameters, out=unsent)
            if KIND in state.residuals:
                unsent.add_(state.residuals[KIND])

    await ctx.compute(subtract)
    coding = Coding(FINAL_CODEC)
    round_ = await all_reduce_until_complete(
        ctx, round_, kind, unsent, coding=coding, step=step, again=subtract, is_finite=True
    )
    await ctx.compute(torch.sub, weights, unsent, out=parameters)
    return round_
