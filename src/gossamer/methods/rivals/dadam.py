"""DAdam and Local-DAdam: Adam steps, and averages with the neighbours on a graph.

Best for    comparisons with gasloc, whose paper measures itself against these two.

Source:     Z. Wang et al., "From Promise to Practice: Realizing High-performance Decentralized
            Training", 2024, arXiv:2410.11998 (DAdam); P. Cagnasso, E. Belilovsky, E. Oyallon, 2026,
            arXiv:2606.11081v1, appendix C (Local-DAdam, made to compare GASLoC with).

Update      y_i     = x_i after its inner steps: one (DAdam) or H (Local-DAdam)
            D_i     = x_i - sum_j W_ij x_j                  of the points before these steps
            DAdam         x_i <- y_i - D_i                                          every step
            Local-DAdam   v_i <- mu v_i + D_i;  x_i <- y_i - lr (D_i + mu v_i)      every H steps

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           inner steps      100      DAdam: reporting only
            x        replica.parameters    fp32 [P]         -        -
            W        topology              [M, M]           2-Peer   as GASLoC's
            v        state.momentum        fp32 [P]         0        -
            lr       outer_learning_rate   -                1.0      with 0: the delayed DAdam
            mu       outer_momentum        -                0.0      the paper tunes both

Departures  W has Metropolis weights, which on the paper's graphs are plain means. lr and mu with
            which the workers drift apart are refused. Buffers are mixed at the end of a round.

Reduces to  dadam           local_dadam with H = 1, lr = 1, mu = 0
            dsgd            dadam without weight decay: combine-then-adapt. With it, dadam decays
                            the worker's own point, dsgd the mixed one
            data_parallel   dadam's mean, on the complete graph with plain SGD and quadratic losses

Cost        sent per worker: P values to each neighbour, every step or every H; hidden behind the
            steps
            extra memory: 2 P and P per neighbour while mixing; Local-DAdam P more (v)

Fails       a failed edge leaves its weight on both ends' diagonal, so the mean is conserved.
            Nothing is retried. A non-finite vector ends the worker that made it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.mixing.spectra import NesterovGossip, check_agreement
from gossamer.comm.mixing.topologies import TopologySetting, topology_field
from gossamer.comm.neighbours import mix_buffers, mix_neighbours
from gossamer.methods.base import (
    Method,
    Sends,
    allow_unstable,
    graph_of,
    outer_learning_rate,
    outer_momentum,
    state_of,
)
from gossamer.outer.nesterov import nesterov_step_
from gossamer.training.layout import ParameterLayout
from gossamer.training.replica import Replica

Neighbours = Sequence[tuple[int, float]]  # (peer, W_ij), sorted by peer


class DAdam(Method):
    """DAdam (arXiv:2410.11998)."""

    name: ClassVar[str] = "dadam"
    sends: ClassVar[Sends | None] = Sends(points=True)

    topology: TopologySetting = topology_field("random_ring")

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        self.topology.validate_for(num_workers)

    def temporary_vectors(self, num_workers: int) -> float:
        return 3 + self.topology.mean_degree(num_workers)

    async def run(self, ctx: Context, state: MethodState) -> None:
        async for round_ in ctx.rounds(state):
            neighbours: Neighbours = ()
            for step in range(self.inner_steps):
                mix = round_.index * self.inner_steps + step
                neighbours = graph_of(ctx, round_, self.topology, mix).neighbours(ctx.worker)
                disagreement = await _train_and_mix(ctx, round_, neighbours, 1, step)
                await ctx.compute(ctx.replica.parameters.sub_, disagreement)
            await mix_buffers(ctx, round_, neighbours)


@dataclass(kw_only=True)
class LocalDAdamState(MethodState):
    """The worker's own outer momentum v [P]."""

    momentum: Tensor


class LocalDAdam(Method):
    """Local-DAdam (arXiv:2606.11081, appendix C)."""

    name: ClassVar[str] = "local_dadam"
    sends: ClassVar[Sends | None] = Sends(points=True)

    topology: TopologySetting = topology_field("random_ring")
    outer_learning_rate: float = outer_learning_rate(1.0)
    outer_momentum: float = outer_momentum(0.0)
    allow_unstable: bool = allow_unstable()

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        self.topology.validate_for(num_workers)
        if not self.allow_unstable:
            gossip = NesterovGossip(self.outer_learning_rate, self.outer_momentum)
            check_agreement(self.topology, "metropolis", num_workers, gossip)

    def temporary_vectors(self, num_workers: int) -> float:
        return 3 + self.topology.mean_degree(num_workers)

    def init(self, replica: Replica) -> LocalDAdamState:
        return LocalDAdamState(momentum=replica.parameters.new_zeros(replica.parameters.shape))

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(LocalDAdamState, state)
        async for round_ in ctx.rounds(state):
            neighbours = graph_of(ctx, round_, self.topology, round_.index).neighbours(ctx.worker)
            disagreement = await _train_and_mix(ctx, round_, neighbours, self.inner_steps)
            await ctx.compute(
                nesterov_step_,
                ctx.replica.parameters,
                state.momentum,
                disagreement,
                learning_rate=self.outer_learning_rate,
                momentum=self.outer_momentum,
            )
            await mix_buffers(ctx, round_, neighbours)


async def _train_and_mix(
    ctx: Context, round_: Round, neighbours: Neighbours, num_steps: int, step: int = 0
) -> Tensor:
    """Do inner steps while the points before them are mixed; return x - W x of these [P]."""
    point = await ctx.compute(ctx.replica.parameters.clone)
    mixed = await ctx.compute(point.clone)
    async with ctx.task_group() as tasks:
        mixing = tasks.start(
            mix_neighbours(
                ctx, round_, "mix", mixed, neighbours, step=step, origin=ctx.encoding.origin
            )
        )
        await ctx.train(num_steps)
        await mixing
    await ctx.compute(torch.sub, point, mixed, out=point)
    return point
