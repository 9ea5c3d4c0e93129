"""SLowcal-SGD: local steps of Anytime-SGD, then average both of its sequences.

Best for    comparisons with local_mixvr, of which it is the forerunner.

Source:     K. Levy, T. Dahan, "SLowcal-SGD: Slow Query Points Improve Local-SGD for Stochastic
            Convex Optimization", NeurIPS 2024, arXiv:2304.04169. The paper itself was not at hand.

Update      Anytime-SGD on w_i and x_i                  K steps, as in anytime_sgd
            w_i, x_i <- mean_j w_j, mean_j x_j          all-reduce, blocking

Symbols     paper    here                  unit / shape     default  where the default comes from
            K        inner_steps           inner steps      100      not published for this use
            eta      train.learning_rate   -                -        the recipe's
            alpha_t  weights               -                t        the paper's t + 1, from t = 0
            w        state.iterate         fp32 [P]         -        -
            x        replica.parameters    fp32 [P]         -        where gradients are taken

Departures  With linear weights a step is t eta long over the T = R K steps of the run, so that eta
            has to be smaller than for Local SGD. No clipping, weight decay or inner optimizer.

Reduces to  anytime_sgd  when M = 1
            minibatch_sgd  when K = 1 and R = 1 (later x is the average of its points)

Cost        1 gradient a batch
            sent per worker and round: 2 (M-1)/M times 2 P values, blocking; a byte per peer for the
            vote; extra memory: P (w), and 2 P while gradients or vectors are on their way

Fails       as DiLoCo: the whole all-reduce is repeated until it succeeds, and a worker that is gone
            is left out. A loss, gradient or vector that is not finite ends its worker.
"""

from typing import ClassVar

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.common import CommonVectors
from gossamer.comm.context import Context, MethodState
from gossamer.methods.base import Sends, state_of
from gossamer.methods.rivals.anytime_sgd import AnytimeSGD, AnytimeState


class SlowcalSGD(AnytimeSGD):
    """SLowcal-SGD (arXiv:2304.04169)."""

    name: ClassVar[str] = "slowcal_sgd"
    sends: ClassVar[Sends | None] = Sends(averages=True)

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(AnytimeState, state)
        async for round_ in ctx.rounds(state):
            points = CommonVectors(ctx, state.iterate, ctx.replica.parameters)
            await self.local_steps(ctx, state, round_.index * self.inner_steps + 1)
            agreed = await points.average(round_, "points")
            await synchronise_buffers(ctx, agreed, agreed.members.workers)
