"""Fewer local steps behind a slow link: GASLoC's "by_link", from section 3.2 of its paper.

A worker with k peers needs `k T_comm + H_i T_comp` for a round, and chooses H_i so that this is the
same for all. The paper takes both times as known. Here each worker measures its own, and learns the
others' from their news (`gossamer.comm.news`).
"""

from collections.abc import Mapping, Sequence

from torch import Tensor

from gossamer.comm.context import Context, Round
from gossamer.comm.neighbours import exchange, mix_accepted_
from gossamer.comm.news import News, Row, whole_steps
from gossamer.comm.shown import PeerView
from gossamer.comm.slow_links import TimedSwap, link_seconds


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
