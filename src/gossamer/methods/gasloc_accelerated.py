"""Accelerated GASLoC: heavy-ball momentum that speeds up consensus on a fixed graph.

Best for    research on gossip over a fixed graph, where its momentum speeds agreement up. For
            training take gasloc.

Source:     P. Cagnasso, E. Belilovsky, E. Oyallon, "Unifying Local Communications and Local Updates
            for LLM Pretraining", 2026, arXiv:2606.11081v1, equations (1) and (2), proposition 2.
            The paper's experiments are not with this update but with `gasloc`.

Update      g_t     = progress of H inner steps from x_t
            u_t     = x_t + eta g_t                     sent to the neighbours, blocking
            x_{t+1} = u_t - alpha Lambda u_t + gamma (u_t - u_{t-1})            u_{-1} = x_0

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           inner steps      100      not published for this update
            g        -                     fp32 [P]         -        end minus start: added
            u        state.previous        fp32 [P]         x_0      -
            Lambda   topology, weights     [M, M]           ring     a fixed graph: see gamma
            eta      eta                   -                0.7      not published; DiLoCo's
            alpha    alpha                 -                "auto"   the fastest for the graph
            gamma    gamma                 -                "auto"   the fastest for the graph

Departures  The paper has gamma = (1 - sqrt(alpha l_2))^2 for an alpha below 1 and a Laplacian with
            no eigenvalue above 1. Here "auto" chooses the fastest alpha and gamma for the graph's
            spectrum. It needs a fixed graph, as the theorem does, which has gamma = 0 on random
            ones. Explicit values are accepted on any graph, unless the workers drift apart.

Reduces to  dsgd            gamma = 0, eta = 1, H = 1: adapt-then-combine
            local_sgd       complete graph, alpha = 1, gamma = 0, eta = 1
            diloco          complete graph, alpha = 1, gamma = 0: lr = eta, mu = 0; and one worker:
                            lr = eta, mu = gamma
            FG-DiLoCo       gamma = 0: lr = eta, mu = 0, and the same pairs for both of its mixes

Cost        sent per worker and round: P values to each neighbour, blocking
            extra memory: P (u_{t-1}), and P during a round, P more per neighbour while mixing

Fails       a failed edge leaves its weight on both ends' diagonal, so the mean is conserved, and
            nothing is retried. A slow peer is waited for.
"""

import functools
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor

from gossamer.comm.context import Context, MethodState
from gossamer.comm.mixing.graphs import MixingGraph, Weights
from gossamer.comm.mixing.spectra import HeavyBallGossip, check_agreement, fastest_gossip
from gossamer.comm.mixing.topologies import TopologySetting, mixing_graph, topology_field
from gossamer.comm.neighbours import mix_buffers, mix_neighbours
from gossamer.methods.base import Method, Sends, allow_unstable, graph_of, state_of
from gossamer.training.layout import ParameterLayout
from gossamer.training.replica import Replica


@dataclass(kw_only=True)
class AcceleratedGASLoCState(MethodState):
    """The point before the last mix, u_{t-1} [P]."""

    previous: Tensor


class AcceleratedGASLoC(Method):
    """The accelerated update of GASLoC's theory (arXiv:2606.11081, equation 2)."""

    name: ClassVar[str] = "gasloc_accelerated"
    sends: ClassVar[Sends | None] = Sends(points=True)

    topology: TopologySetting = topology_field("ring")
    weights: Weights = Field("metropolis", description="rule for the weights of the graph's edges")
    eta: float = Field(0.7, gt=0, description="scale of the update that the inner steps make")
    alpha: float | Literal["auto"] = Field(
        "auto",
        description='step size of the averaging, W = I - alpha Lambda; "auto": the fastest for '
        "the graph, which must be the same in every round",
    )
    gamma: float | Literal["auto"] = Field(
        "auto",
        description='outer momentum; "auto": the fastest for the graph, which must be the same '
        "in every round",
    )
    allow_unstable: bool = allow_unstable()

    @model_validator(mode="after")
    def _check_choice(self) -> AcceleratedGASLoC:
        if isinstance(self.alpha, float) and self.alpha <= 0:
            raise ValueError(f"alpha: a number above 0 expected, got {self.alpha:g}")
        if isinstance(self.gamma, float) and not 0 <= self.gamma < 1:
            raise ValueError(f"gamma: a number from 0 to below 1 expected, got {self.gamma:g}")
        if "auto" in (self.alpha, self.gamma) and self.topology.changes != "never":
            raise ValueError(
                f'alpha and gamma: "auto" needs a fixed graph, and {self.topology.name} changes '
                f"{self.topology.changes}; give numbers"
            )
        return self

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        self.topology.validate_for(num_workers)
        if not self.allow_unstable:
            graph = self.graph(seed=0, round_index=0, members=tuple(range(num_workers)))
            check_agreement(self.topology, self.weights, num_workers, self.choice(graph))

    def temporary_vectors(self, num_workers: int) -> float:
        return 2 + self.topology.mean_degree(num_workers)

    def init(self, replica: Replica) -> AcceleratedGASLoCState:
        return AcceleratedGASLoCState(previous=replica.parameters.clone())

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(AcceleratedGASLoCState, state)
        replica = ctx.replica
        async for round_ in ctx.rounds(state):
            members = round_.members.workers
            graph = self.graph(seed=ctx.seed, round_index=round_.index, members=members)
            alpha, gamma = self.choice(graph)
            neighbours = graph.neighbours(ctx.worker, alpha)
            point = await ctx.compute(replica.parameters.clone)
            await ctx.train(self.inner_steps)
            await ctx.compute(point.lerp_, replica.parameters, self.eta)  # u = x + eta g
            mixed = await ctx.compute(replica.parameters.copy_, point)
            await mix_neighbours(ctx, round_, "mix", mixed, neighbours)
            moved = await ctx.compute(torch.sub, point, state.previous, out=state.previous)
            await ctx.compute(mixed.add_, moved, alpha=gamma)
            state.previous = point
            # A large alpha can make own weights negative, and variances have to stay positive.
            fair = graph_of(ctx, round_, self.topology, round_.index)
            await mix_buffers(ctx, round_, fair.neighbours(ctx.worker))

    def graph(self, *, seed: int, round_index: int, members: tuple[int, ...]) -> MixingGraph:
        """Return the round's weighted graph, before alpha: a pure function of its arguments."""
        return mixing_graph(
            self.topology, self.weights, seed=seed, round_index=round_index, members=members
        )

    def choice(self, graph: MixingGraph) -> HeavyBallGossip:
        """Return alpha and gamma on a graph: those given, or the best."""
        alpha = None if self.alpha == "auto" else self.alpha
        gamma = None if self.gamma == "auto" else self.gamma
        return _fastest_gossip(graph, alpha, gamma)


@functools.lru_cache(maxsize=64)
def _fastest_gossip(
    graph: MixingGraph, alpha: float | None, gamma: float | None
) -> HeavyBallGossip:
    return fastest_gossip(graph.laplacian(), alpha=alpha, gamma=gamma)
