"""Eager DiLoCo: averages arrive one round late, except for each worker's own newest part.

Best for    links on which diloco waits for long, with exact averages that come one round late.
            Needs smaller outer rates than diloco.

Source:     S. Kale, A. Douillard, Y. Donchev, "Eager Updates for Overlapped Communication and
            Computation in DiLoCo", 2025, arXiv:2502.12996. The paper was not at hand: the rule is
            the one that summaries give.

Update      handle  = start mean_j Delta_j(t-1)              overlapped with the inner steps
            theta_i <- InnerOpt(theta_i)                     H times
            Delta_i = anchor_i - theta_i                     Delta_i(t)
            mean    = wait(handle)                           blocks only if slower than training
            D_i     = mean + (Delta_i(t) - Delta_i(t-1)) / M
            v_i     <- mu v_i + D_i
            theta_i <- anchor_i - lr (D_i + mu v_i);  anchor_i = theta_i

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           inner steps      100      not published for this use
            anchor   state.anchor          fp32 [P]         -        workers' differ by one share
            Delta(t) state.latest          fp32 [P]         0        start minus end: subtracted
            v        state.momentum        fp32 [P]         0        workers' differ likewise
            M        state.group           workers          0        of the round of Delta(t)
            lr       outer_learning_rate   -                0.4      not published; see below
            mu       outer_momentum        -                0.5      not published; see below

Departures  The first round has no average to wait for: D_i = Delta_i / M (reconstructed; as if all
            outer gradients before it were 0). Where the number of workers changes, what a worker
            takes back of its own is exactly what it added: Delta_i(t-1) over the M of round t-1.

            DiLoCo's lr = 0.7 and mu = 0.9 are not the defaults: as the average is a round late,
            they are unstable on a quadratic loss (M = 8) where the inner steps of a round get half
            of the way to its optimum. 0.4 and 0.5 are stable however far inner steps get.

Reduces to  diloco  when M = 1
            diloco  with heavy delay, Delta(t-1) in place of Delta(t), as M grows

Cost        sent per worker and round: 2 (M-1)/M P values, overlapped with all H steps; a byte per
            peer for the vote
            extra memory: 3 P (anchor, momentum, Delta), and 2 P in a round (mean, the new Delta)

Fails       as DiLoCo: the all-reduce is repeated until it succeeds, here overlapped with training.
            The workers differ by shares of 1 / M of their latest outer gradients, filtered by the
            outer optimizer, which do not add up from round to round, whatever the members are. A
            worker that returns has a donor's state, and adds the donor's outer gradient to one more
            average. A non-finite outer gradient ends the worker that made it.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.outer_step import outer_step
from gossamer.comm.shown import check_finite
from gossamer.comm.state import beside_parameters
from gossamer.methods.base import Method, Sends, outer_learning_rate, outer_momentum, state_of
from gossamer.training.replica import Replica


@dataclass(kw_only=True)
class EagerDiLoCoState(MethodState):
    """Anchor, outer momentum and the newest own outer gradient of one worker, each [P].

    Args:
        group: workers among which `latest` was counted as one; 0 before the first round.
    """

    equals_parameters: ClassVar[tuple[str, ...]] = ("anchor",)

    anchor: Tensor
    momentum: Tensor
    latest: Tensor
    group: int = 0


class EagerDiLoCo(Method):
    """DiLoCo with eager updates (arXiv:2502.12996)."""

    name: ClassVar[str] = "eager_diloco"
    sends: ClassVar[Sends | None] = Sends(averages=True)

    outer_learning_rate: float = outer_learning_rate(0.4)
    outer_momentum: float = outer_momentum(0.5)

    def temporary_vectors(self, num_workers: int) -> float:
        return 3.5

    def init(self, replica: Replica) -> EagerDiLoCoState:
        start = replica.parameters
        return EagerDiLoCoState(
            anchor=start.clone(),
            momentum=start.new_zeros(start.shape),
            latest=start.new_zeros(start.shape),
        )

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(EagerDiLoCoState, state)
        replica = ctx.replica
        mean = torch.empty_like(state.anchor)
        delta = torch.empty_like(state.anchor)
        async for round_ in ctx.rounds(state):
            mean, delta = beside_parameters(mean, replica), beside_parameters(delta, replica)
            await ctx.compute(mean.copy_, state.latest)
            async with ctx.task_group() as tasks:
                averaging = tasks.start(self._average(ctx, round_, state, mean))
                await ctx.train(self.inner_steps)
            agreed = averaging.result()
            await ctx.compute(torch.sub, state.anchor, replica.parameters, out=delta)
            await ctx.compute(check_finite, ctx, delta, "outer gradient")
            if state.group:
                await ctx.compute(mean.sub_, state.latest, alpha=1 / state.group)
            state.group = len(agreed.members.workers)
            await ctx.compute(mean.add_, delta, alpha=1 / state.group)
            state.latest, delta = delta, state.latest
            await outer_step(
                ctx,
                state.anchor,
                state.momentum,
                mean,
                learning_rate=self.outer_learning_rate,
                momentum=self.outer_momentum,
            )
            await synchronise_buffers(ctx, agreed, agreed.members.workers)

    async def _average(
        self, ctx: Context, round_: Round, state: EagerDiLoCoState, latest: Tensor
    ) -> Round:
        """Average the latest outer gradients in place; there are none in the first round."""
        if not state.group:
            return round_
        return await all_reduce_until_complete(ctx, round_, "outer", latest)
