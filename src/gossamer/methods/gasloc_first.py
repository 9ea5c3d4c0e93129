"""The first release's `gasloc`, for its variants that `gasloc_accelerated` does not have.

Best for    continuing that release's runs and recipes. For new runs take gasloc.

Source:     none as a whole. Form A is `gasloc_accelerated`; form B and the rules for the number of
            local steps were reconstructions, and are not in the paper (arXiv:2606.11081).

Update      u_t     = x_t + eta g_t                     g_t: progress of H_i inner steps from x_t
            m_t     = u_t - alpha Lambda u_t
            form A: x_{t+1} = m_t + gamma (u_t - u_{t-1})               u_{-1} = x_0
            form B: x_{t+1} = m_t + gamma (m_t - m_{t-1})               m_{-1} = x_0

Symbols     as in gasloc_accelerated; state.previous is u (form A) or m (form B)

Departures  "auto" in form B is the best pair for Nesterov's method on a quadratic. "by_time"
            chooses steps and pauses as today's gasloc does with round_budget = 1.

Reduces to  gasloc_accelerated      form A with equal local steps
            diloco                  form B, complete graph: lr = eta, mu = gamma

Cost        as gasloc_accelerated, and 32 M bytes of news to each neighbour

Fails       as gasloc.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Literal

import torch
from pydantic import Field, model_validator

from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.neighbours import mix_buffers
from gossamer.comm.news import News
from gossamer.methods.base import state_of
from gossamer.methods.gasloc import GASLoC, Neighbours
from gossamer.methods.gasloc_accelerated import AcceleratedGASLoC, AcceleratedGASLoCState
from gossamer.mixing.consensus import (
    HeavyBallGossip,
    MixedMomentumGossip,
    check_agreement,
    fastest_mixed_momentum,
)
from gossamer.mixing.graphs import MixingGraph
from gossamer.mixing.topologies import mixing_graph
from gossamer.training.layout import ParameterLayout
from gossamer.training.replica import Replica


@dataclass(kw_only=True)
class FirstGASLoCState(AcceleratedGASLoCState):
    """Adds what is known of all workers' speeds; see `gossamer.comm.news.News`."""

    news: list[float] = field(default_factory=list)


class FirstGASLoC(AcceleratedGASLoC):
    """The first release's GASLoC, with momentum of form B or unequal local steps."""

    name: ClassVar[str] = "gasloc_first"

    form: Literal["A", "B"] = Field(
        "A", description='momentum on the points before ("A") or after ("B") the average'
    )
    local_steps: Literal["equal", "by_speed", "by_time"] = Field(
        "equal", description="inner steps of a worker in a round: H, or fewer for slow workers"
    )

    @model_validator(mode="after")
    def _check_form(self) -> FirstGASLoC:
        if self.form == "B" and self.gamma != 0 and (self.alpha, self.gamma).count("auto") == 1:
            raise ValueError('alpha and gamma: form = "B" takes "auto" for both or for none')
        return self

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        if self.form == "A" or self.allow_unstable:
            super().validate_for(layout, num_workers)
            return
        self.topology.validate_for(num_workers)
        graph = self.graph(seed=0, round_index=0, members=tuple(range(num_workers)))
        gossip = MixedMomentumGossip(*self.choice(graph))
        check_agreement(self.topology, self.weights, num_workers, gossip)

    def choice(self, graph: MixingGraph) -> HeavyBallGossip:
        """Return alpha and gamma on a graph: those given, or the best for the form."""
        if self.form == "B" and self.gamma == "auto":
            return HeavyBallGossip(*fastest_mixed_momentum(graph.laplacian()))
        return super().choice(graph)

    def init(self, replica: Replica) -> FirstGASLoCState:
        return FirstGASLoCState(previous=replica.parameters.clone())

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(FirstGASLoCState, state)
        budget = {"round_budget": 1.0} if self.local_steps == "by_time" else {}
        phases = _Phases(inner_steps=self.inner_steps, local_steps=self.local_steps, **budget)
        values = ctx.replica.parameters
        async for round_ in ctx.rounds(state):
            members = round_.members.workers
            graph = self.graph(seed=ctx.seed, round_index=round_.index, members=members)
            alpha, gamma = self.choice(graph)
            neighbours = graph.neighbours(ctx.worker, alpha)
            point = await ctx.compute(values.clone)
            await phases.train(ctx, round_, state.news, neighbours)
            await ctx.compute(point.lerp_, values, self.eta)  # u = x + eta g
            await ctx.compute(values.copy_, point)
            await phases.mix(ctx, round_, state.news, neighbours)
            if self.form == "B":
                await ctx.compute(point.copy_, values)
            moved = await ctx.compute(torch.sub, point, state.previous, out=state.previous)
            await ctx.compute(values.add_, moved, alpha=gamma)
            state.previous = point
            # A large alpha can make own weights negative, and variances have to stay positive.
            fair = mixing_graph(
                self.topology,
                "metropolis",
                seed=ctx.seed,
                round_index=round_.index,
                members=members,
            )
            await mix_buffers(ctx, round_, fair.neighbours(ctx.worker))


class _Phases(GASLoC):
    """The inner steps and the mix of `gasloc`, without its outer step."""

    async def train(
        self, ctx: Context, round_: Round, news: list[float], neighbours: Neighbours
    ) -> None:
        await self._train(ctx, round_, News(news, ctx.num_workers), [p for p, _ in neighbours])

    async def mix(
        self, ctx: Context, round_: Round, news: list[float], neighbours: Neighbours
    ) -> None:
        await self._mix(ctx, round_, News(news, ctx.num_workers), neighbours)
