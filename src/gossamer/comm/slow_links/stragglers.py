"""Gossip in which no worker waits for a straggler's link: GASLoC's "by_time" and "by_link".

*By time*, slow edges exchange slices. At the start of a round the two ends of each edge swap a
`LinkReport`, and so decide alike whether the edge is *slow*. A normal edge exchanges the whole
vectors after training. A slow one exchanges, during training, a slice of the parameters x from
which the round started. The straggler sizes its slices to fit into that time, gives each peer
another one, and continues in the next round where they ended. After their outer steps both ends add
`w (x_peer - x_own)`, which conserves the sum.

A ring without the straggler's two edges is a chain, which mixes worse and so ends at a higher loss.
Where any two workers may be peers, the straggler's two therefore exchange with each other instead.

Every exchange is timed, so a link that slows down or recovers is noticed within a round.

*By link*, a worker behind a slow link takes fewer local steps, as in section 3.2 of the paper. A
worker with k peers needs `k T_comm + H_i T_comp` for a round, and chooses H_i so that this is the
same for all. The paper takes both times as known. Here each worker measures its own, and learns the
others' from their news (`gossamer.comm.slow_links.news`).
"""

import asyncio
import math
from collections.abc import Awaitable, Container, Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.context import Context, Round
from gossamer.comm.mixing.data_weights import normalised
from gossamer.comm.neighbours import exchange, mix_accepted_, swap
from gossamer.comm.shown import PeerView
from gossamer.comm.slow_links.news import News, Row, whole_steps
from gossamer.comm.tasks import TaskGroup
from gossamer.comm.traffic import CONTROL
from gossamer.training.layout import gather, pieces_in

SLOW_RATIO = 2.5  # to the best link; equal links differ by up to 2 where exchanges share them
SHARE_MIN = 1 / 8  # of the vector in a round, even if peers must wait: with less, replicas drift
_FILL = 0.9  # of the time that slices have, as measured times vary
_NOBODY = -1


class LinkReport(NamedTuple):
    """A worker's message to a peer at the start of a round. Times are 0 where not known.

    Args:
        link_s: seconds in which its link exchanges one whole vector.
        best_link_s: the same for the best link that it has news of.
        training_s: seconds in which the fastest worker that it has news of does H steps.
        num_peers: the peer count in this round.
        start, share: the slice that it proposes if the edge is slow, in fractions of the vector.
        bypass: a straggler's other peer in a ring, with which this peer is to close the ring.
    """

    link_s: float
    best_link_s: float
    training_s: float
    num_peers: float
    start: float
    share: float
    bypass: float = _NOBODY

    @property
    def blocking_s(self) -> float:
        """Return the seconds that its link needs to exchange whole vectors with all its peers."""
        return self.num_peers * self.link_s


def is_slow(ends: Sequence[LinkReport], budget: float) -> bool:
    """Return whether an edge is far slower than the best links, and exceeds the round's budget.

    Args:
        budget: duration that a round may have, as a multiple of its training.
    """
    at_best_s = max(end.num_peers for end in ends) * _least(end.best_link_s for end in ends)
    allowed_s = (budget - 1) * _least(end.training_s for end in ends)
    return max(end.blocking_s for end in ends) > max(SLOW_RATIO * at_best_s, allowed_s)


def slices_of(start: float, share: float, size: int) -> list[slice]:
    """Return a share of a vector from the fraction `start` on, wrapping around; never empty."""
    first = math.floor(start * size)
    length = min(size, max(1, math.floor((start + share) * size) - first))
    first %= size
    rest = first + length - size
    return [slice(first, size), slice(0, rest)] if rest > 0 else [slice(first, first + length)]


class TimedSwap(NamedTuple):
    """An exchange of a share of the vector, with a peer whose link is known to take `peer_s`."""

    begun_s: float
    ended_s: float
    share: float
    peer_s: float


def link_seconds(before_s: float, swaps: Sequence[TimedSwap]) -> float:
    """Return the seconds in which a worker's link exchanges a vector, after a round's swaps.

    Each swap, and each group that shared the link, gives an upper bound. Where all peers are known
    to be much slower, that says nothing against the estimate `before_s`.
    """
    if not swaps:
        return before_s
    ordered = sorted(swaps, key=lambda s: (s.ended_s - s.begun_s) / s.share)
    bound_s = min(
        (max(s.ended_s for s in group) - min(s.begun_s for s in group))
        / sum(s.share for s in group)
        for group in (ordered[: k + 1] for k in range(len(ordered)))
    )
    if before_s and all(s.peer_s > SLOW_RATIO * before_s for s in swaps):
        return min(before_s, bound_s)
    return bound_s


class _Edge(NamedTuple):
    peer_s: float
    slices: list[slice] | None  # None: the edge is not slow
    is_own: bool  # this worker's link is the bottleneck
    bypass: int = _NOBODY


class TimedMix:
    """One worker's exchanges in a round: `begin`, train, `mix`, the outer step, `add_slices`.

    Args:
        neighbours: (peer, W_ij), sorted by peer.
        inner_steps: H.
        budget: see `is_slow`.
        closes_ring: the graph is a ring with equal weights, in which any two may become peers.
        masses: see `gossamer.comm.mixing.data_weights.GossipRow`.
    """

    _report: LinkReport  # from `begin` on

    def __init__(
        self,
        ctx: Context,
        round_: Round,
        news: News,
        neighbours: Sequence[tuple[int, float]],
        *,
        inner_steps: int,
        budget: float,
        closes_ring: bool,
        masses: Mapping[int, float] | None = None,
    ) -> None:
        self._ctx = ctx
        self._round = round_
        self._news = news
        self._weights = dict(neighbours)
        self._inner_steps = inner_steps
        self._budget = budget
        self._closes_ring = closes_ring
        self._masses = masses
        self._edges: dict[int, asyncio.Task[_Edge | None]] = {}
        self._received: dict[int, Tensor] = {}  # whole vectors, from `PeerView.accept`
        self._swaps: list[TimedSwap] = []
        self._differences: dict[int, tuple[list[slice], Tensor, float]] = {}  # with their weights

    def begin(self, tasks: TaskGroup, point: Tensor, start: float) -> float:
        """Start the slow edges' exchanges, and return the next round's `start`.

        Args:
            point: x; not written to until `tasks` has ended.
            start: the offset of this worker's slices, as a fraction of the vector.
        """
        ctx, count = self._ctx, len(self._weights)
        if not count:
            return start
        report = self._report = self._new_report(self._news.recent(self._round), start)
        # At random: on a fixed graph every value has to cross every edge in time.
        turns = torch.randperm(count, generator=ctx.rng("slices"), device="cpu").tolist()
        # A peer's report can only lower the limits, so both peers will find their edges slow too.
        is_bypassed = self._closes_ring and count == 2 and is_slow([report], self._budget)
        others = reversed(self._weights) if is_bypassed else [_NOBODY] * count
        for peer, turn, other in zip(self._weights, turns, others, strict=True):
            mine = report._replace(start=start + turn * report.share, bypass=other)
            self._edges[peer] = tasks.start(self._agree(peer, mine))
            tasks.start(self._swap_slices(peer, point))
        return (start + count * report.share) % 1

    async def mix(self) -> None:
        """Mix the parameters in place over the normal edges; the others' weights stay at home."""
        ctx, values = self._ctx, self._ctx.replica.parameters
        present = ctx.refresh_members(self._round).members.workers
        view = await ctx.compute(PeerView, ctx, "mix", values)
        async with ctx.task_group() as tasks:
            for peer, edge in self._edges.items():
                if peer in present:
                    tasks.start(self._swap_whole(peer, edge, view))
                tasks.start(self._bypass(peer, present, view))
        await ctx.compute(mix_accepted_, view, self._received, sorted(self._weights.items()))
        self._received.clear()

    async def add_slices(self, gain: float, point: Tensor) -> None:
        """Add the slow edges' differences to the parameters and `point`; note the link's speed.

        Args:
            gain: bound on the eigenvalues of the slow edges' Laplacian; a lone edge has half of it
                as its weight.
            point: equals the parameters, before and after.
        """
        ctx = self._ctx
        vectors = ctx.replica.parameters, point
        for _, (slices, difference, weight) in sorted(self._differences.items()):
            await ctx.compute(_add_, vectors, slices, difference, gain * weight)
        ctx.record("slow_edges", len(self._differences))
        mine = self._news.row(ctx.worker)
        link_s = link_seconds(mine.exchange_s, self._swaps)
        self._news.note(ctx.worker, mine._replace(exchange_s=link_s))

    def _new_report(self, rows: Mapping[int, Row], start: float) -> LinkReport:
        link_s = self._news.row(self._ctx.worker).exchange_s
        best_s = _least([link_s, *(row.exchange_s for row in rows.values())])
        training_s = self._inner_steps * _least(row.step_s for row in rows.values())
        # Slices may also use the time of the healthy workers' own exchange.
        free_s = training_s + (best_s if link_s > SLOW_RATIO * best_s else 0.0)
        share = min(1.0, max(SHARE_MIN, _FILL * free_s / link_s)) if link_s else 1.0
        count = len(self._weights)
        return LinkReport(link_s, best_s, training_s, count, start, share / count)

    async def _agree(self, peer: int, mine: LinkReport) -> _Edge | None:
        """Return what an edge exchanges in this round; None if it has failed."""
        numbers = await self._swap_numbers("link", peer, mine)
        if numbers is None:
            return None
        theirs = LinkReport(*numbers)
        is_own = (mine.blocking_s, self._ctx.worker) > (theirs.blocking_s, peer)
        if not is_slow((mine, theirs), self._budget):
            return _Edge(theirs.link_s, None, is_own)
        slower = mine if is_own else theirs
        slices = slices_of(slower.start, slower.share, self._ctx.replica.parameters.numel())
        return _Edge(theirs.link_s, slices, is_own, int(theirs.bypass))

    async def _bypass(self, straggler: int, present: Container[int], view: PeerView) -> None:
        """Exchange with the worker beyond a straggler, unless that edge exists or is slow too."""
        edge = await self._edges[straggler]
        if edge is None or edge.bypass not in present or edge.bypass in self._weights:
            return
        self._weights[edge.bypass] = self._weights[straggler]
        await self._swap_whole(edge.bypass, self._agree(edge.bypass, self._report), view)

    async def _swap_whole(self, peer: int, agreed: Awaitable[_Edge | None], view: PeerView) -> None:
        edge = await agreed
        # The news goes first, so that the time of the swap has no wait for the peer's training.
        if edge is None or not await self._news.swap(self._ctx, self._round, "news", peer):
            return
        if not edge.slices and (theirs := await self._swap_timed(peer, edge, view)) is not None:
            self._received[peer] = theirs

    async def _swap_slices(self, peer: int, point: Tensor) -> None:
        ctx, edge = self._ctx, await self._edges[peer]
        if edge is None or edge.slices is None:
            return
        mine = await ctx.compute(gather, point, edge.slices)
        if (origin := ctx.encoding.origin) is not None:
            origin = await ctx.compute(gather, origin, edge.slices)
        view = await ctx.compute(PeerView, ctx, "mix", mine, origin=origin)
        theirs = await self._swap_timed(peer, edge, view)
        if theirs is None:
            return
        degree = await self._slow_degree()
        if (of_peer := await self._swap_numbers("degree", peer, [degree])) is not None:
            await ctx.compute(torch.sub, theirs, mine, out=theirs)
            ends = ctx.worker, peer
            own, other = normalised([self._masses[end] if self._masses else 1 for end in ends])
            # With weights of m_j / (d_i m_j + d_j m_i) a Laplacian has no eigenvalue above 1.
            weight = other / (degree * other + max(1.0, of_peer[0]) * own)
            self._differences[peer] = edge.slices, theirs, weight

    async def _slow_degree(self) -> int:
        """Return the most slow edges that a value can be on; own slices do not overlap."""
        edges = [await edge for edge in self._edges.values()]
        own = [edge.is_own for edge in edges if edge is not None and edge.slices]
        return own.count(False) + any(own)

    async def _swap_timed(self, peer: int, edge: _Edge, view: PeerView) -> Tensor | None:
        ctx = self._ctx
        begun_s = ctx.now()
        read = view.of_peer if edge.slices else view.accept
        theirs = (await exchange(ctx, self._round.tag("mix"), view, [peer], read=read)).get(peer)
        if theirs is not None:
            share = theirs.numel() / ctx.replica.parameters.numel() if edge.slices else 1.0
            self._swaps.append(TimedSwap(begun_s, ctx.now(), share, edge.peer_s))
        return theirs

    async def _swap_numbers(
        self, kind: str, peer: int, numbers: Sequence[float]
    ) -> list[float] | None:
        values = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        mine = PeerView(self._ctx, kind, values, traffic=CONTROL, is_bounded=False)
        theirs = await swap(self._ctx, self._round.tag(kind), mine, peer)
        return None if theirs is None else theirs.tolist()


def _add_(
    vectors: Sequence[Tensor], slices: Sequence[slice], difference: Tensor, weight: float
) -> None:
    if not difference.is_meta:
        for piece, part in pieces_in(slices, difference):
            for vector in vectors:
                vector[piece].add_(part, alpha=weight)


def _least(times: Iterable[float]) -> float:
    """Return the least of the times that are known; 0 if none is."""
    return min((seconds for seconds in times if seconds > 0), default=0.0)


def steps_by_link(
    most: int, worker: int, rows: Mapping[int, Row], *, num_peers: int, budget: float, slack: float
) -> int:
    """Return H_i: as many steps, from 1 to H, as fit into a round beside the worker's exchanges.

    With a budget and a slack of 1 this is the paper's equation. The steps of its experiments follow
    from a budget of 1.5.

    Args:
        most: H.
        rows: the news of all workers that count; a worker whose link is not measured takes H steps.
        budget: a round may take this multiple of the fastest worker's H steps.
        slack: it may also take this multiple of the shortest round that any worker has with H
            steps, so links that are all slow cost no steps.
    """
    measured = {member: row for member, row in rows.items() if row.exchange_s > 0}
    if worker not in measured:
        return most
    training_s = most * min(row.step_s for row in rows.values())
    shortest_s = min(num_peers * row.exchange_s + most * row.step_s for row in measured.values())
    round_s = max(budget * training_s, slack * shortest_s)
    mine = measured[worker]
    left_s = round_s - num_peers * mine.exchange_s
    return min(most, whole_steps(left_s / mine.step_s))


async def mix_and_time_link(
    ctx: Context, round_: Round, news: News, neighbours: Sequence[tuple[int, float]]
) -> None:
    """Mix the parameters as `mix_neighbours` does, swap news, and note this worker's T_comm."""
    view = await ctx.compute(PeerView, ctx, "mix", ctx.replica.parameters)
    received: dict[int, Tensor] = {}
    swaps: list[TimedSwap] = []

    async def swap_with(peer: int) -> None:
        # The news goes first, so that the measured time has no wait for the peer's training.
        if not await news.swap(ctx, round_, "news", peer):
            return
        begun_s = ctx.now()
        received.update(await exchange(ctx, round_.tag("mix"), view, [peer], read=view.accept))
        if peer in received:
            swaps.append(TimedSwap(begun_s, ctx.now(), share=1.0, peer_s=news.row(peer).exchange_s))

    async with ctx.task_group() as tasks:
        for peer, _ in neighbours:
            tasks.start(swap_with(peer))
    await ctx.compute(mix_accepted_, view, received, neighbours)
    received.clear()  # the payloads' memory is reused in the next round
    mine = news.row(ctx.worker)
    news.note(ctx.worker, mine._replace(exchange_s=link_seconds(mine.exchange_s, swaps)))
