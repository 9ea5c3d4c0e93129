"""Local SGD (federated averaging): H local steps on each worker, then average the parameters.

Best for    SGD as the inner optimizer, and for seeing what an outer optimizer adds. With AdamW, use
            diloco: it costs the same and learns more.

Source:     S. Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019,
            arXiv:1805.09767; B. McMahan et al., AISTATS 2017 (FedAvg), arXiv:1602.05629.

Update      theta_i <- InnerOpt(theta_i)          H times
            theta_i <- mean_j theta_j             all-reduce, blocking

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           inner steps      100      not published for this use
            theta_i  replica.parameters    fp32 [P]         -        -

Departures  The inner optimizer is the recipe's (AdamW as well as SGD); its state stays local.

Reduces to  minibatch SGD with M times the batch, when H = 1 and the inner optimizer is SGD

Cost        sent per worker and round: 2 (M-1)/M P values, blocking; a byte per peer for the vote
            extra memory: P while the parameters are on their way

Fails       as DiLoCo: the whole all-reduce is repeated until it succeeds.
"""

from typing import ClassVar

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.common import CommonVectors
from gossamer.comm.context import Context, MethodState
from gossamer.methods.base import Method, Sends


class LocalSGD(Method):
    """Local SGD / FedAvg (arXiv:1805.09767)."""

    name: ClassVar[str] = "local_sgd"
    sends: ClassVar[Sends | None] = Sends(averages=True)

    @property
    def workers_agree(self) -> bool:
        return type(self).run is LocalSGD.run  # with another loop they may not

    async def run(self, ctx: Context, state: MethodState) -> None:
        async for round_ in ctx.rounds(state):
            parameters = await ctx.compute(CommonVectors, ctx, ctx.replica.parameters)
            await ctx.train(self.inner_steps)
            agreed = await parameters.average(round_, "average")
            await synchronise_buffers(ctx, agreed, agreed.members.workers)
