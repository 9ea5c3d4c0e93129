"""GASLoC: local steps, an average with a few peers, and a Nesterov step on each worker.

Best for    many workers, or links that often fail: each worker needs one or two others in a round.
            Also for small H, and for workers whose speeds or links differ.

Source:     P. Cagnasso, E. Belilovsky, E. Oyallon, "Unifying Local Communications and Local Updates
            for LLM Pretraining", 2026, arXiv:2606.11081v1, Algorithm 1.

Update      y_i     = x_i after H_i inner steps
            D_i     = x_i - mean of y_j over the neighbours j and i itself      blocking
            v_i     <- mu v_i + D_i                         v_i starts at 0 and is never mixed
            x_i     <- x_i - lr (D_i + mu v_i)              PyTorch's SGD(nesterov=True)

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           inner steps      100      the paper uses 30, and 1
            H_i      local_steps           inner steps      H        section 3.2; see Departures
            -        round_budget          of H steps       1.5      its rounds in section 4.2
            N_i      topology              -                2-Peer   best of the sparse graphs there
            v        state.momentum        fp32 [P]         0        -
            lr       outer_learning_rate   -                0.9      figure 8: best for 2-Peer, and
            mu       outer_momentum        -                0.6      as good as 0.8 with 0.7

            1-Peer is topology = "random_pairs", 2-Peer "random_ring"; "ring" and "complete" are the
            paper's references. Of the two best pairs of lr and mu the default agrees faster.

Departures  On graphs whose workers have different numbers of neighbours, which the paper has none
            of, the mean has Metropolis weights 1 / (1 + max(d_i, d_j)): plain means there would
            count some workers more than others. lr and mu with which the workers drift apart are
            refused. H_i follows measured step times, so that all train for the same time. Batches
            and the learning rate's schedule go by rounds: a worker with fewer steps skips batches.
            Random pairs and rings are drawn among all workers, never from the edges of a given
            graph, which the paper allows. With `train.data_weights` a worker's change counts by its
            data's share divided by H_i (`comm.mixing.data_weights`).

            "by_link" is the paper's rule for a slow link, fewer steps behind it, with measured
            times (`comm.slow_links.stragglers`). The straggler's peers still wait for their
            exchange with it. "by_time" is not in the paper, and spares them that: such an edge is
            left out of D_i, and exchanges as much of x as it can during training
            (`comm.slow_links.stragglers`): x_i <- x_i + w (x_j - x_i) on that slice, after the
            outer step, with the old x. In a random ring the straggler's two peers average with each
            other in its place.

            The preset has `merge_every` = "auto": on slow links, an all-reduce of slices
            replaces the gossip (`comm.slow_links.link_fit`).

Reduces to  diloco          complete graph
            local_sgd       complete graph, lr = 1, mu = 0
            dsgd            lr = 1, mu = 0, H = 1: adapt-then-combine
            FG-DiLoCo       lr = 1, mu = 0, and the same pairs for both of its mixes

Cost        sent per worker and round: P values to each neighbour, blocking; 32 M bytes of news
            ("by_time": 56 bytes more; over a slow link P / 8 to P values for all peers together)
            extra memory: 2 P (x, v), and a payload for each neighbour; with a codec the own
            payload, and P more (`gossamer.comm.common`)

Fails       a failed edge leaves its weight with both ends' own y, so the mean over all is kept, and
            nothing is retried. A slow peer is waited for. A group of workers that is cut off
            continues by itself, and `reached` counts those that it still has news of.
"""

import math
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import reduce
from typing import ClassVar, Literal, NamedTuple

from pydantic import Field, model_validator
from torch import Tensor

from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.mixing.data_weights import GossipRow, change_weights, weighted_row
from gossamer.comm.mixing.graphs import MixingGraph
from gossamer.comm.mixing.spectra import (
    NesterovGossip,
    check_agreement,
    consensus_rate,
    counts_to_check,
    stable_choice,
)
from gossamer.comm.mixing.topologies import (
    EdgeList,
    RandomRing,
    TopologySetting,
    topology_field,
)
from gossamer.comm.neighbours import mix_buffers, mix_neighbours
from gossamer.comm.reuse import reusing_memory
from gossamer.comm.slow_links.news import News, steps_by_speed
from gossamer.comm.slow_links.slice_average import SliceState
from gossamer.comm.slow_links.stragglers import TimedMix, mix_and_time_link, steps_by_link
from gossamer.comm.state import beside_parameters
from gossamer.methods.base import (
    Sends,
    allow_unstable,
    graph_of,
    outer_learning_rate,
    outer_momentum,
    state_of,
)
from gossamer.methods.fitted_gossip import FittedGossip
from gossamer.outer.nesterov import nesterov_step_towards_
from gossamer.outer.rule import OuterValues
from gossamer.training.layout import ParameterLayout, copy_of
from gossamer.training.replica import Replica

Neighbours = Sequence[tuple[int, float]]  # (peer, weight of its y), sorted by peer
_SPEED_NOISE = 1.2  # times within this factor of the fastest count as healthy
_WITH_BUDGET = ("by_link", "by_time")


@dataclass(kw_only=True)
class GASLoCState(SliceState):
    """The worker's own outer momentum [P], and its news of all workers' speeds.

    Args:
        news: see `gossamer.comm.slow_links.news.News`.
        next_slice: where its next slice for a slow link begins, as a fraction of P.
    """

    passes_base: ClassVar[bool] = True

    news: list[float] = field(default_factory=list)
    next_slice: float = 0.0


class _Gossip(NamedTuple):
    """A worker's peers in one round, and what it knows of them.

    Args:
        neighbours: N_i, with the graph's weights.
        row: the weights of the mean, which differ from those only with data weights.
        timed: the exchanges of `local_steps = "by_time"`.
    """

    neighbours: Neighbours
    news: News
    row: GossipRow
    timed: TimedMix | None


class GASLoC(FittedGossip):
    """GASLoC (arXiv:2606.11081)."""

    name: ClassVar[str] = "gasloc"
    is_elastic: ClassVar[bool] = True
    sends: ClassVar[Sends | None] = Sends(points=True)
    since_later: ClassVar[tuple[str, ...]] = (*FittedGossip.since_later, "round_budget")

    topology: TopologySetting = topology_field("random_ring")
    outer_learning_rate: float = outer_learning_rate(0.9)
    outer_momentum: float = outer_momentum(0.6)
    local_steps: Literal["equal", "by_speed", "by_link", "by_time"] = Field(
        "equal",
        description='inner steps of a worker in a round: "equal": H for all; "by_speed": fewer for '
        'workers with slow steps; "by_link": also fewer behind a slow link, as in the paper; '
        '"by_time": as "by_speed", and a link far slower than the others exchanges during '
        "training, so that nobody waits for it",
    )
    round_budget: float = Field(
        1.5,
        ge=1,
        description="the time that a round may take, as a multiple of the fastest worker's H "
        'steps; beyond it a straggler takes fewer steps (local_steps = "by_link"), or a slow '
        'link exchanges during training ("by_time")',
    )
    allow_unstable: bool = allow_unstable()

    @model_validator(mode="after")
    def _settings_fit_local_steps(self) -> GASLoC:
        default = type(self).model_fields["round_budget"].default
        if self.local_steps not in _WITH_BUDGET and self.round_budget != default:
            raise ValueError(
                'round_budget: needs local_steps = "by_link" or "by_time", '
                f'got "{self.local_steps}"'
            )
        if self.local_steps != "equal" and self.merge_every == "auto":
            raise ValueError(
                f'merge_every: "auto" needs local_steps = "equal", got "{self.local_steps}"'
            )
        return self

    def fixes_workers(self) -> str | None:
        if isinstance(self.topology, EdgeList):
            return 'a fixed edge list (topology "edges")'
        return super().fixes_workers()

    def check_growth(self, planned: int, most: int) -> None:
        super().check_growth(planned, most)
        for count in counts_to_check(planned, most):
            self._check_graph(count)

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        self._check_graph(num_workers)

    def _check_graph(self, num_workers: int) -> None:
        self.topology.validate_for(num_workers)
        if not self.allow_unstable and self.outer != "auto":
            gossip = NesterovGossip(self.outer_learning_rate, self.outer_momentum)
            check_agreement(self.topology, "metropolis", num_workers, gossip)

    def outer_for(self, num_workers: int, num_rounds: int) -> OuterValues:
        return self._stable(super().outer_for(num_workers, num_rounds), num_workers)

    def outer_up_to(self, planned: int, most: int, num_rounds: int) -> OuterValues:
        counts = counts_to_check(planned, most) if self.takes_newcomers else ()
        return reduce(self._stable, counts, self.outer_for(planned, num_rounds))

    def _stable(self, values: OuterValues, num_workers: int) -> OuterValues:
        """Return `values`, or the nearest with which so many workers agree."""
        self.topology.validate_for(num_workers)
        gossip = NesterovGossip(*values)
        if consensus_rate(self.topology, "metropolis", num_workers, gossip) < 1:
            return OuterValues(*gossip)
        stable = stable_choice(self.topology, "metropolis", num_workers, gossip)
        return OuterValues(*(stable or (1.0, 0.0)))

    @property
    def takes_data_weights(self) -> bool:
        return not self.has_own_loop

    def temporary_vectors(self, num_workers: int) -> float:
        return 1 + self.topology.mean_degree(num_workers)

    def sent_vectors(self, num_members: int) -> float:
        return self.topology.mean_degree(num_members)

    def reaches_all(self, num_members: int) -> bool:
        return num_members <= 2  # among more it depends on the round's graph

    def init(self, replica: Replica) -> GASLoCState:
        return GASLoCState(momentum=replica.parameters.new_zeros(replica.parameters.shape))

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(GASLoCState, state)
        point = await ctx.compute(copy_of, ctx.replica.parameters)
        peers = math.ceil(self.topology.mean_degree(ctx.num_workers))
        fit = self._link_fit(ctx, state)
        with reusing_memory(ctx, "mix", peers=peers):
            async for round_ in ctx.rounds(state):
                point = beside_parameters(point, ctx.replica)
                if not await fit.takes_round(round_, point):
                    await self._round(ctx, round_, state, point, has_trained=fit.has_trained)

    async def _round(
        self,
        ctx: Context,
        round_: Round,
        state: GASLoCState,
        point: Tensor,
        *,
        has_trained: bool = False,
    ) -> None:
        """Do one round of Algorithm 1. `point` is x, which the parameters equal at each boundary.

        y_i  = x_i after H_i inner steps
        D_i  = x_i - mean of y_j over the neighbours j and i itself
        v_i <- mu v_i + D_i
        x_i <- x_i - lr (D_i + mu v_i)
        """
        x = point
        y = ctx.replica.parameters
        async with self._gossiping(ctx, round_, state, x) as gossip:
            if not has_trained:
                await self._train(ctx, round_, gossip.news, gossip.neighbours, x)
            await self._average(ctx, round_, gossip, x)  # y becomes the mean
        await ctx.compute(
            nesterov_step_towards_,
            x,
            state.momentum,
            y,
            learning_rate=self.outer_learning_rate,
            momentum=self.outer_momentum,
            frozen=ctx.replica.frozen,
        )
        await self._end_round(ctx, round_, gossip, x)

    # ---------------------------------------------------------- data weights, speeds and slow links

    @asynccontextmanager
    async def _gossiping(
        self, ctx: Context, round_: Round, state: GASLoCState, point: Tensor
    ) -> AsyncIterator[_Gossip]:
        """Yield the round's peers, while slices of x cross the slow links."""
        graph = graph_of(ctx, round_, self.topology, round_.index)
        news = News.of_round(state.news, ctx, round_)
        row = self._row(ctx, round_, news, graph)
        timed = self._timed_mix(ctx, round_, news, row)
        async with ctx.task_group() as tasks:
            if timed:
                state.next_slice = timed.begin(tasks, point, state.next_slice)
            yield _Gossip(graph.neighbours(ctx.worker), news, row, timed)
        ctx.record("reached", news.num_reached(round_.members.workers, round_.index))

    async def _average(self, ctx: Context, round_: Round, gossip: _Gossip, point: Tensor) -> None:
        """Replace the parameters by the mean of y, in which a change counts by its data weight."""
        if gossip.row.scale < 1:
            await ctx.compute(ctx.replica.parameters.lerp_, point, 1 - gossip.row.scale)
        if gossip.timed:
            await gossip.timed.mix()
        else:
            await self._mix(ctx, round_, gossip.news, gossip.row.neighbours)

    async def _end_round(self, ctx: Context, round_: Round, gossip: _Gossip, point: Tensor) -> None:
        """Add what has crossed the slow links, and average the buffers."""
        if gossip.timed:
            await gossip.timed.add_slices(self._stale_gain, point)
        await mix_buffers(ctx, round_, gossip.neighbours)

    def _row(self, ctx: Context, round_: Round, news: News, graph: MixingGraph) -> GossipRow:
        """Return the weights of this worker's mix. The others' H_j follow from the news of them."""
        if ctx.data_weights is None:
            return GossipRow(graph.neighbours(ctx.worker))
        steps = {w: self._steps(w, round_, news, graph.neighbours(w)) for w in graph.members}
        return weighted_row(graph, ctx.worker, change_weights(ctx.data_weights, steps))

    def _timed_mix(
        self, ctx: Context, round_: Round, news: News, row: GossipRow
    ) -> TimedMix | None:
        if self.local_steps != "by_time":
            return None
        return TimedMix(
            ctx,
            round_,
            news,
            row.neighbours,
            inner_steps=self.inner_steps,
            budget=self.round_budget,
            closes_ring=isinstance(self.topology, RandomRing),
            masses=row.masses,
        )

    @property
    def _stale_gain(self) -> float:
        """Return how strongly differences of x are mixed, which are a round old when added.

        Where the inner steps have removed a difference already, both corrections add up. They
        oscillate if the gain and lr (1 + 2 mu) / (1 + mu) together reach 2.
        """
        lr, mu = self.outer_learning_rate, self.outer_momentum
        return min(1.0, max(0.1, 0.8 * (2 - lr * (1 + 2 * mu) / (1 + mu))))

    def _steps(self, worker: int, round_: Round, news: News, neighbours: Neighbours) -> int:
        """Return H_i."""
        if self.local_steps == "equal":
            return self.inner_steps
        rows = news.recent(round_)
        if self.local_steps == "by_speed":
            return steps_by_speed(self.inner_steps, worker, rows)
        slack = min(_SPEED_NOISE, self.round_budget)
        if self.local_steps == "by_time":
            return steps_by_speed(self.inner_steps, worker, rows, slack)
        return steps_by_link(
            self.inner_steps,
            worker,
            rows,
            num_peers=len(neighbours),
            budget=self.round_budget,
            slack=slack,
        )

    async def _train(
        self, ctx: Context, round_: Round, news: News, neighbours: Neighbours, point: Tensor
    ) -> None:
        """Do the inner steps, and note how long one took."""
        steps = self._steps(ctx.worker, round_, news, neighbours)
        begun = ctx.now()
        report = await ctx.train(steps, base=point)
        # A program takes more steps than it is asked for if it makes up for other sites' data.
        step_s = (ctx.now() - begun) / max(1, report.num_steps)
        ctx.replica.steps_completed += self.inner_steps - steps  # the schedule goes by rounds
        if self.local_steps != "equal":
            ctx.record("local_steps", steps)
        mine = news.row(ctx.worker)
        if ctx.worker in news.recent(round_):
            step_s = (step_s + mine.step_s) / 2
        news.note(ctx.worker, mine._replace(round_index=round_.index, step_s=step_s))

    async def _mix(self, ctx: Context, round_: Round, news: News, neighbours: Neighbours) -> None:
        """Replace the parameters by their mean with the neighbours', and exchange news."""
        present = ctx.refresh_members(round_).members
        neighbours = [(peer, weight) for peer, weight in neighbours if peer in present]
        if self.local_steps == "by_link":
            await mix_and_time_link(ctx, round_, news, neighbours)
            return
        news.send(ctx, round_, "news", [peer for peer, _ in neighbours])
        held = await mix_neighbours(ctx, round_, "mix", ctx.replica.parameters, neighbours)
        await news.take(ctx, round_, "news", held)
