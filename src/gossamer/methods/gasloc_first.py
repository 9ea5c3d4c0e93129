"""The first release's `gasloc`, for its variants that `gasloc_accelerated` does not have.

Best for    continuing that release's runs and recipes. For new runs take gasloc.
            `BlockingGASLoC`, which does its steps and mixes, also replays tapes up to 0.3.0.

Source:     none as a whole. Form A is `gasloc_accelerated`; form B and the rules for the number of
            local steps were reconstructions, and are not in the paper (arXiv:2606.11081).

Update      u_t     = x_t + eta g_t                     g_t: progress of H_i inner steps from x_t
            m_t     = u_t - alpha Lambda u_t
            form A: x_{t+1} = m_t + gamma (u_t - u_{t-1})               u_{-1} = x_0
            form B: x_{t+1} = m_t + gamma (m_t - m_{t-1})               m_{-1} = x_0

Symbols     as in gasloc_accelerated; state.previous is u (form A) or m (form B)

Departures  "auto" in form B is the best pair for Nesterov's method on a quadratic. "by_time"
            chooses steps and pauses by `migrations.round_time`, with a budget of 1.

Reduces to  gasloc_accelerated      form A with equal local steps
            diloco                  form B, complete graph: lr = eta, mu = gamma

Cost        as gasloc_accelerated, and 32 M bytes of news to each neighbour

Fails       as gasloc.
"""

from dataclasses import dataclass, field
from typing import ClassVar, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor

from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.neighbours import add_differences_, mix_buffers, swap
from gossamer.comm.news import News
from gossamer.comm.shown import PeerView
from gossamer.methods.base import Method, graph_of, state_of
from gossamer.methods.gasloc import GASLoC, Neighbours
from gossamer.methods.gasloc_accelerated import AcceleratedGASLoC, AcceleratedGASLoCState
from gossamer.migrations.round_time import RoundTime, exchange_seconds
from gossamer.mixing.consensus import (
    HeavyBallGossip,
    MixedMomentumGossip,
    check_agreement,
    fastest_mixed_momentum,
)
from gossamer.mixing.data_weights import GossipRow
from gossamer.mixing.graphs import MixingGraph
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
        phases = BlockingGASLoC(
            inner_steps=self.inner_steps, local_steps=self.local_steps, **budget
        )
        values = ctx.replica.parameters
        async for round_ in ctx.rounds(state):
            members = round_.members.workers
            graph = self.graph(seed=ctx.seed, round_index=round_.index, members=members)
            alpha, gamma = self.choice(graph)
            neighbours = graph.neighbours(ctx.worker, alpha)
            point = await ctx.compute(values.clone)
            await phases.train(ctx, round_, state.news, neighbours, point)
            await ctx.compute(point.lerp_, values, self.eta)  # u = x + eta g
            await ctx.compute(values.copy_, point)
            await phases.mix(ctx, round_, state.news, neighbours)
            if self.form == "B":
                await ctx.compute(point.copy_, values)
            moved = await ctx.compute(torch.sub, point, state.previous, out=state.previous)
            await ctx.compute(values.add_, moved, alpha=gamma)
            state.previous = point
            # A large alpha can make own weights negative, and variances have to stay positive.
            fair = graph_of(ctx, round_, self.topology, round_.index)
            await mix_buffers(ctx, round_, fair.neighbours(ctx.worker))


def waits_for_slow_links(method: Method) -> bool:
    """Return whether a method is to be run as `with_blocking_links` gives it."""
    return isinstance(method, GASLoC) and method.overlaps_slow_links is False


def with_blocking_links(method: Method) -> Method:
    """Return the method that wrote a tape of `method` in the releases up to 0.3.0."""
    if type(method) is not GASLoC:
        return method
    return BlockingGASLoC.model_construct(**dict(method))


class BlockingGASLoC(GASLoC):
    """GASLoC in which both ends of a slow link take fewer steps, and wait for it."""

    async def train(
        self, ctx: Context, round_: Round, news: list[float], neighbours: Neighbours, point: Tensor
    ) -> None:
        """Do a round's inner steps alone, for `gasloc_first`."""
        await self._train(ctx, round_, News(news, ctx.num_workers), neighbours, point)

    async def mix(
        self, ctx: Context, round_: Round, news: list[float], neighbours: Neighbours
    ) -> None:
        """Do a round's mix alone, for `gasloc_first`."""
        known = News(news, ctx.num_workers)
        await self._mix(ctx, round_, known, neighbours)
        ctx.record("reached", known.num_reached(round_.members.workers, round_.index))

    @property
    def _round_time(self) -> RoundTime:
        return RoundTime(self.inner_steps, self.round_budget)

    def _timed_mix(self, ctx: Context, round_: Round, news: News, row: GossipRow) -> None:
        return None

    def _steps(self, worker: int, round_: Round, news: News, neighbours: Neighbours) -> int:
        if self.local_steps != "by_time":
            return super()._steps(worker, round_, news, neighbours)
        peers = [peer for peer, _ in neighbours]
        return self._round_time.steps(worker, news.recent(round_), peers, round_.index)

    async def _mix(self, ctx: Context, round_: Round, news: News, neighbours: Neighbours) -> None:
        """Mix in place over edges that begin when both ends have trained.

        So an edge's time depends on the links alone. Workers with slow links rest in most rounds;
        see `RoundTime.rounds_to_rest`.
        """
        if self.local_steps != "by_time":
            await super()._mix(ctx, round_, news, neighbours)
            return
        values = ctx.replica.parameters
        present = ctx.refresh_members(round_).members
        neighbours = [(peer, weight) for peer, weight in neighbours if peer in present]
        view = await ctx.compute(PeerView, ctx, "mix", values)
        received: dict[int, Tensor] = {}
        async with ctx.task_group() as tasks:
            edges = {
                peer: tasks.start(self._meet(ctx, round_, news, view, peer))
                for peer, _ in neighbours
            }
            for peer, edge in edges.items():
                theirs = await edge
                if theirs is not None:
                    received[peer] = theirs
        await ctx.compute(add_differences_, values, received, neighbours)
        pause = self._round_time.rounds_to_rest(ctx.worker, news.recent(round_), tuple(received))
        if pause:
            mine = news.row(ctx.worker)
            news.note(ctx.worker, mine._replace(next_mix=round_.index + 1 + pause))

    async def _meet(
        self, ctx: Context, round_: Round, news: News, view: PeerView, peer: int
    ) -> Tensor | None:
        """Return a peer's vector; None if either end rests in this round, or the edge failed."""
        if not await news.swap(ctx, round_, "news", peer):
            return None
        if any(news.row(worker).next_mix > round_.index for worker in (ctx.worker, peer)):
            ctx.record("rests", 1.0)
            return None
        begun = ctx.now()
        theirs = await swap(ctx, round_.tag("mix"), view, peer)
        if theirs is not None:
            mine, took_s = news.row(ctx.worker), ctx.now() - begun
            seconds = exchange_seconds(mine.exchange_s, news.row(peer).exchange_s, took_s)
            news.note(ctx.worker, mine._replace(exchange_s=seconds))
        return theirs
