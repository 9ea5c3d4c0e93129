"""Decentralised SGD: a gradient step and an average with the neighbours, in either order.

Best for    comparisons of gossip in every step, over links as fast as those of data_parallel.

Source:     X. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", NIPS
            2017, arXiv:1705.09056 (combine-then-adapt); J. Chen, A. Sayed, 2012, arXiv:1111.0034
            (adapt-then-combine); X. Li et al., "Communication-Efficient Local Decentralized SGD
            Methods", 2019, arXiv:1910.09126 (the schedule).

Update      a gossip step, in one of two orders:
            combine-then-adapt      x_i <- InnerOpt(sum_j W_ij x_j, grad f_i(x_i))
                                    the mix runs while the gradient is computed
            adapt-then-combine      x_i <- sum_j W_ij InnerOpt(x_j, grad f_j(x_j))
            a local step            x_i <- InnerOpt(x_i, grad f_i(x_i))

Symbols     paper    here                  unit / shape     default  where the default comes from
            -        inner_steps           steps in a round 100      reporting only
            x        replica.parameters    fp32 [P]         -        -
            W        topology, weights     [M, M]           ring     the usual example
            I1       local_steps           steps            0        0: plain D-SGD
            I2       gossip_steps          steps            1        -

Departures  The inner optimizer is the recipe's (AdamW as well as SGD); its state stays local.
            Local and gossip steps take turns over the whole run, local ones first, whatever the
            rounds are; a topology that changes does so with every mix. Buffers are mixed at the
            round's end, along the edges of the last mix.

Reduces to  gasloc          adapt-then-combine: lr = 1, mu = 0, H = 1
            local_sgd       adapt-then-combine on the complete graph, where a round ends with its
                            only mix
            data_parallel   adapt-then-combine on the complete graph, inner SGD without momentum

Cost        sent per worker and round: P values to each neighbour for each gossip step;
            combine-then-adapt hides it behind the gradient, adapt-then-combine blocks
            extra memory: P, one more for the gradient in combine-then-adapt, and P per neighbour

Fails       a failed edge leaves its weight on both ends' diagonal, so the mean is conserved.
            Nothing is retried. A non-finite vector ends the worker that made it.
"""

from typing import ClassVar, Literal

from pydantic import Field
from torch import Tensor

from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.mixing.graphs import Weights
from gossamer.comm.mixing.topologies import TopologySetting, topology_field
from gossamer.comm.neighbours import mix_buffers, mix_neighbours
from gossamer.methods.base import Method, Sends, graph_of, warn_of_weights
from gossamer.training.layout import ParameterLayout

Neighbours = tuple[tuple[int, float], ...]


class DSGD(Method):
    """Decentralised SGD (arXiv:1705.09056) and LD-SGD (arXiv:1910.09126)."""

    name: ClassVar[str] = "dsgd"
    sends: ClassVar[Sends | None] = Sends(points=True)

    topology: TopologySetting = topology_field("ring")
    weights: Weights = Field("metropolis", description="rule for the weights of the graph's edges")
    order: Literal["combine_then_adapt", "adapt_then_combine"] = Field(
        "combine_then_adapt",
        description='"combine_then_adapt": average with the neighbours while the gradient is '
        'computed; "adapt_then_combine": average after the step',
    )
    local_steps: int = Field(
        0, ge=0, description="number of steps without an average, before each `gossip_steps`"
    )
    gossip_steps: int = Field(
        1, ge=1, description="number of steps with an average, after each `local_steps`"
    )

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        warn_of_weights(self.name, self.weights)
        if num_workers > 1:
            self.topology.validate_for(num_workers)

    @property
    def applies_gradients(self) -> bool:
        return self.order == "combine_then_adapt"

    def temporary_vectors(self, num_workers: int) -> float:
        return 2 + self.topology.mean_degree(num_workers)

    async def run(self, ctx: Context, state: MethodState) -> None:
        async for round_ in ctx.rounds(state):
            first = round_.index * self.inner_steps
            last_mix = None
            waiting = 0  # local steps that are still to do
            for step in range(first, first + self.inner_steps):
                mix = self.mix_of_step(step)
                if mix is None:
                    waiting += 1
                    continue
                last_mix = mix
                neighbours = self._neighbours(ctx, round_, mix)
                if self.order == "adapt_then_combine":
                    await ctx.train(waiting + 1)
                    mixed = ctx.replica.parameters
                    await mix_neighbours(ctx, round_, "mix", mixed, neighbours, step=step - first)
                else:
                    if waiting:
                        await ctx.train(waiting)
                    await self._combine_then_adapt(ctx, round_, neighbours, step - first)
                waiting = 0
            if waiting:
                await ctx.train(waiting)
            if last_mix is not None:
                await mix_buffers(ctx, round_, self._neighbours(ctx, round_, last_mix))

    async def _combine_then_adapt(
        self, ctx: Context, round_: Round, neighbours: Neighbours, step: int
    ) -> None:
        """Run the mix and the gradient concurrently, both from the same parameters."""
        replica = ctx.replica
        mixed = replica.parameters.clone()
        async with ctx.task_group() as tasks:
            mixing = tasks.start(
                mix_neighbours(
                    ctx, round_, "mix", mixed, neighbours, step=step, origin=ctx.encoding.origin
                )
            )
            gradient: Tensor = (await ctx.gradient()).clone()
            await mixing
        replica.parameters.copy_(mixed)
        ctx.apply_gradient(gradient)

    def mix_of_step(self, step: int) -> int | None:
        """Return the number of the mix that belongs to a step, from 0; None for a local step."""
        cycle, position = divmod(step, self.local_steps + self.gossip_steps)
        if position < self.local_steps:
            return None
        return cycle * self.gossip_steps + position - self.local_steps

    def _neighbours(self, ctx: Context, round_: Round, mix: int) -> Neighbours:
        """Return (peer, W_ij) of one mix: a pure function of seed, mix and members."""
        return graph_of(ctx, round_, self.topology, mix, self.weights).neighbours(ctx.worker)
