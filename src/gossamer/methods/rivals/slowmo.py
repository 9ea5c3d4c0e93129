"""SlowMo: local or gossip steps, an all-reduce, and a step with slow momentum.

Best for    comparisons: slow momentum over Local SGD or over gossip.

Source:     J. Wang, V. Tantia, N. Ballas, M. Rabbat, "SlowMo: Improving Communication-Efficient
            Distributed SGD with Slow Momentum", ICLR 2020, arXiv:1910.00643, Algorithm 1.

Update      inner:  x_i <- InnerOpt(x_i)                       H times; with base = "gossip" each
                                                               step is followed by a mix
            outer:  x_H = mean_i x_i                           all-reduce, blocking
                    u   <- beta u + (x_0 - x_H) / lr           u starts at 0
                    x   <- x_0 - alpha lr u

Symbols     paper    here                  unit / shape     default  where the default comes from
            tau      inner_steps           inner steps      100      the paper has 12 and 48
            x_0      start                 fp32 [P]         -        equal on all workers
            u        state.momentum        fp32 [P]         0        equal on all workers
            alpha    alpha                 -                1        the paper: slow learning rate
            beta     beta                  -                0.5      the paper: 0.4 to 0.8
            gamma    replica.learning_rate -                -        lr: of the round's last step

Departures  The paper's fast learning rate is constant in a round; under a schedule lr is that of
            the round's last step. Optimizer state stays local and is kept (the paper's "maintain").
            The gossip base is D-SGD, adapt-then-combine.

Reduces to  local_sgd       when alpha = 1 and beta = 0
            diloco          with heavy ball in place of Nesterov and a constant lr: lr_out = alpha,
                            mu = beta. DiLoCo's Nesterov iterates are SlowMo's, each moved on by
                            - alpha beta lr u, wherever Delta does not depend on the point
            noloco          with one group of all: beta = alpha here, alpha = beta here
            data_parallel   with momentum beta, when H = 1, alpha = 1 and the inner optimizer is SGD

Cost        sent per worker and round: 2 (M-1)/M P values, blocking; a byte per peer for the vote;
            with base = "gossip" also H P values to each neighbour, blocking
            extra memory: 2 P (x_0, u), and P while the average is on its way

Fails       as DiLoCo: the all-reduce is repeated until it succeeds. A failed edge of a gossip step
            leaves its weight on both ends' diagonal. A non-finite vector ends its worker.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from pydantic import Field, model_validator
from torch import Tensor

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.common import CommonVectors
from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.mixing.graphs import Weights
from gossamer.comm.mixing.topologies import (
    TopologySetting,
    mixing_graph,
    parse_topology,
    topology_field,
)
from gossamer.comm.neighbours import mix_neighbours
from gossamer.methods.base import Method, Sends, state_of, warn_of_weights
from gossamer.training.layout import ParameterLayout
from gossamer.training.replica import Replica

_GOSSIP = "one_peer_exponential"


@dataclass(kw_only=True)
class SlowMoState(MethodState):
    """The slow momentum u [P]; equal on all workers."""

    momentum: Tensor


class SlowMo(Method):
    """SlowMo (arXiv:1910.00643)."""

    name: ClassVar[str] = "slowmo"

    alpha: float = Field(1.0, gt=0, description="learning rate of the outer step (paper: 1)")
    beta: float = Field(
        0.5, ge=0, lt=1, description="momentum of the outer step (paper: 0.4 to 0.8)"
    )
    base: Literal["local", "gossip"] = Field(
        "local",
        description='"local": inner steps without communication; "gossip": each inner step is '
        "followed by an average with neighbours",
    )
    topology: TopologySetting = topology_field(_GOSSIP)
    weights: Weights = Field(
        "metropolis", description='with base = "gossip": rule for the weights of the graph\'s edges'
    )

    @model_validator(mode="after")
    def _no_setting_is_ignored(self) -> SlowMo:
        given = (self.topology, self.weights) != (parse_topology(_GOSSIP), "metropolis")
        if self.base == "local" and given:
            raise ValueError('topology, weights: used with base = "gossip" only; leave them out')
        return self

    @property
    def sends(self) -> Sends:
        return Sends(averages=True, points=self.base == "gossip")

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        warn_of_weights(self.name, self.weights)
        if self.base == "gossip" and num_workers > 1:
            self.topology.validate_for(num_workers)

    def temporary_vectors(self, num_workers: int) -> float:
        return 3

    def init(self, replica: Replica) -> SlowMoState:
        return SlowMoState(momentum=replica.parameters.new_zeros(replica.parameters.shape))

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(SlowMoState, state)
        replica = ctx.replica
        async for round_ in ctx.rounds(state):
            start = await ctx.compute(replica.parameters.clone)
            parameters = await ctx.compute(CommonVectors, ctx, replica.parameters)
            if self.base == "local":
                await ctx.train(self.inner_steps)
            else:
                await self._gossip(ctx, round_)
            agreed = await parameters.average(round_, "average")
            await ctx.compute(self._step, replica, state.momentum, start)
            await synchronise_buffers(ctx, agreed, agreed.members.workers)

    def _step(self, replica: Replica, momentum: Tensor, start: Tensor) -> None:
        """`u <- beta u + (x_0 - mean x) / lr;  x <- x_0 - alpha lr u`, in place."""
        learning_rate = replica.learning_rate
        momentum.mul_(self.beta)
        if learning_rate > 0:  # a schedule may end at 0, where nothing has moved
            moved = replica.parameters.sub_(start)
            momentum.sub_(moved, alpha=1 / learning_rate)
        replica.parameters.copy_(start).sub_(momentum, alpha=self.alpha * learning_rate)

    async def _gossip(self, ctx: Context, round_: Round) -> None:
        """Do H steps, each followed by a mix with the neighbours."""
        for step in range(self.inner_steps):
            await ctx.train(1)
            graph = mixing_graph(
                self.topology,
                self.weights,
                seed=ctx.seed,
                round_index=round_.index * self.inner_steps + step,
                members=round_.members.workers,
            )
            neighbours = graph.neighbours(ctx.worker)
            await mix_neighbours(ctx, round_, "mix", ctx.replica.parameters, neighbours, step=step)
