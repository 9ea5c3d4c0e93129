"""Synchronous data parallel: average the gradient of every step over all workers.

Best for    links as fast as inside a data centre: nothing learns more from the same tokens. The
            reference for the loss and the bytes of all other methods.

Source:     the standard baseline ("Sync-DP", DDP); S. Li et al., "PyTorch Distributed", VLDB 2020,
            arXiv:2006.15704.

Update      x <- InnerOpt(x, mean_i g_i(x))       every step

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           steps in a round 100      reporting only, see below
            g_i      gradient              fp32 [P]         -        -

Departures  The all-reduce blocks and is not overlapped with the backward pass, as in the model that
            reproduces the published utilisation (Sync-DP about 1 % at 100 Mbit/s). A round is
            inner_steps steps, so that rounds of all methods hold the same number of tokens.

Reduces to  one worker's plain training loop, when M = 1

Cost        sent per worker and round: H 2 (M-1)/M P values, blocking; a byte per peer and step
            extra memory: P while a gradient is on its way

Fails       as DiLoCo: the step's all-reduce is repeated until it succeeds.
"""

from typing import ClassVar

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, MethodState
from gossamer.methods.base import Method, Sends


class DataParallel(Method):
    """Synchronous data parallel training."""

    name: ClassVar[str] = "data_parallel"
    sends: ClassVar[Sends | None] = Sends(averages=True)

    @property
    def moments_are_shared(self) -> bool:
        return True

    def temporary_vectors(self, num_workers: int) -> float:
        return 3

    async def run(self, ctx: Context, state: MethodState) -> None:
        async for round_ in ctx.rounds(state):
            agreed = round_
            for step in range(self.inner_steps):
                gradient = (await ctx.gradient()).clone()
                agreed = await all_reduce_until_complete(
                    ctx, agreed, "gradient", gradient, step=step
                )
                ctx.apply_gradient(gradient)
            await synchronise_buffers(ctx, agreed, agreed.members.workers)
