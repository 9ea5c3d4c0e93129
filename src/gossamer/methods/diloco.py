"""DiLoCo: H local steps on each worker, then one Nesterov step along their average change.

Best for    a few sites whose all-reduce of the parameters takes a small part of a round. Take it
            if no machine can hold the syncer of the default, the preset `recommended`.

Source:     A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language
            Models", 2023, arXiv:2311.08105, Algorithm 1.

Update      inner:  theta_i <- InnerOpt(theta_i)                    H times
            outer:  Delta   = mean_i (theta - theta_i)              all-reduce, blocking
                    v       <- mu v + Delta                         v starts at 0
                    theta   <- theta - lr (Delta + mu v)            PyTorch's SGD(nesterov=True)

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           inner steps      100      the paper uses 500
            theta    state.anchor          fp32 [P]         -        -
            Delta    delta                 fp32 [P]         -        start minus end: subtracted
            v        state.momentum        fp32 [P]         0        -
            lr       outer_learning_rate   -                0.7      the paper
            mu       outer_momentum        -                0.9      the paper

Departures  None in the update. A broken all-reduce is repeated whole. With a codec a joiner gets
            theta and v in fewer bits, and all workers then round theirs alike, once: theta changes
            by at most 2^-16 of its size (`gossamer.comm.outer_step`). With `train.data_weights` the
            mean is weighted by the shares of the workers' data.

Reduces to  local_sgd      when lr = 1 and mu = 0
            any FG-DiLoCo  with mix2 = "global": there Mix1 averages equal vectors

Cost        sent per worker and round: 2 (M-1)/M P values, blocking; a byte per peer for the vote
            extra memory: 2 P (anchor, momentum), and P while the outer gradient is on its way (it
            lies where the gradient was, and the mean is written over it)

Fails       a lost or damaged message fails the whole all-reduce, which all workers then repeat
            until it succeeds; a worker that is late is waited for, and one that is gone is left out
            of the next attempt. A non-finite outer gradient ends the worker that made it, before
            anything is sent.
"""

from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import torch

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.context import Context, MethodState
from gossamer.comm.manifest import Writing
from gossamer.comm.outer_step import (
    ROUNDED_ANCHOR,
    AnchorState,
    average_outer_gradient,
    outer_gradient,
    outer_step,
)
from gossamer.methods.auto_outer import OuterMethod
from gossamer.methods.base import Sends, outer_learning_rate, outer_momentum, state_of
from gossamer.training.layout import copy_of, new_like
from gossamer.training.replica import Replica


@dataclass(kw_only=True)
class DiLoCoState(AnchorState):
    """theta (`anchor`) and v (`momentum`), each [P]; equal on all workers."""

    equals_parameters: ClassVar[tuple[str, ...]] = ("anchor",)


class DiLoCo(OuterMethod):
    """DiLoCo (arXiv:2311.08105)."""

    name: ClassVar[str] = "diloco"
    is_elastic: ClassVar[bool] = True
    sends: ClassVar[Sends | None] = Sends(averages=True)

    outer_learning_rate: float = outer_learning_rate()
    outer_momentum: float = outer_momentum()

    @property
    def workers_agree(self) -> bool:
        return type(self).run is DiLoCo.run  # with another loop they may not

    @property
    def rounded_for_joiners(self) -> dict[str, Writing]:
        rounds = self.compresses and type(self).run is DiLoCo.run  # another loop would not
        return (ROUNDED_ANCHOR if rounds else {}) | super().rounded_for_joiners

    @property
    def takes_data_weights(self) -> bool:
        return not self.has_own_loop

    def init(self, replica: Replica) -> DiLoCoState:
        start = replica.parameters
        return DiLoCoState(anchor=copy_of(start), momentum=new_like(start).zero_())

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(DiLoCoState, state)
        replica = ctx.replica
        async for round_ in ctx.rounds(state):
            await ctx.train(self.inner_steps)
            delta = await outer_gradient(ctx, state.anchor, just_trained=True)
            again = partial(torch.sub, state.anchor, replica.parameters, out=delta)
            agreed = await average_outer_gradient(
                ctx, round_, state, delta, again=again, compresses=self.compresses
            )
            await outer_step(
                ctx,
                state.anchor,
                state.momentum,
                delta,
                learning_rate=self.outer_learning_rate,
                momentum=self.outer_momentum,
            )
            await synchronise_buffers(ctx, agreed, agreed.members.workers)
