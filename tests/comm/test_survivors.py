"""Workers that crash during `average_survivors` cost the others no deadline."""

import asyncio
from unittest import mock

import pytest
import torch
from torch import Tensor

from gossamer.comm.collectives import average_survivors, continue_with
from gossamer.comm.context import Context, Round
from gossamer.comm.traffic import CONTROL, DECISION, Tag
from gossamer.errors import LinkFailed
from gossamer.runtime.context import WorkerContext
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.network.links import Network, PairLink
from harnesses.simulated_workers import run_workers
from harnesses.transports import connected, run

SEGMENTS, SEGMENT = 6, 1024
DEADLINE_S = 120.0


def last_segments(
    workers: int, far: list[tuple[int, int]], crashes: dict[int, float]
) -> dict[int, set[float]]:
    """Average vectors that hold their worker's number; return the values of the last segment."""

    async def work(ctx: Context, round_: Round) -> Tensor:
        values = torch.full((SEGMENTS * SEGMENT,), float(ctx.worker))
        await average_survivors(ctx, round_, "mix1", values)
        assert ctx.now() < DEADLINE_S / 10
        return values[-SEGMENT:]

    pairs = [PairLink(source=a, destination=b, latency=0.1) for a, b in far]
    results = run_workers(
        workers,
        work,
        network=Network(latency=0.02, pairs=pairs, deadline=DEADLINE_S),
        faults=Faults(crashes=[CrashAt(worker=w, start=at_s) for w, at_s in crashes.items()]),
    ).results
    return {worker: set(values.tolist()) for worker, values in results.items()}


@pytest.mark.parametrize("at_s", [0.05, 0.15, 0.21, 0.25])
def test_the_others_continue_together_if_a_list_has_reached_only_some(at_s: float) -> None:
    ends = last_segments(4, [(2, 0), (2, 1), (2, 3)], {3: at_s})
    assert ends == {0: {1.0}, 1: {1.0}, 2: {1.0}}


def test_workers_that_send_unequally_far_ahead_split_later_segments_alike() -> None:
    with mock.patch.object(WorkerContext, "bytes_ahead", lambda ctx: 10**9 * (ctx.worker == 0)):
        assert last_segments(4, [], {3: 0.01}) == {0: {1.0}, 1: {1.0}, 2: {1.0}}


def test_workers_that_decide_on_different_survivors_do_not_wait_for_each_other() -> None:
    """Only worker 3 misses worker 4's contribution, and only worker 2 misses 3's list."""
    ends = last_segments(5, [(3, 4), (3, 2)], {4: 0.03, 3: 0.15})
    assert ends == {0: {0.5}, 1: {0.5}, 2: {2.0}}


def test_workers_that_begin_with_different_survivors_do_not_wait_for_each_other() -> None:
    async def work(ctx: Context, round_: Round) -> float:
        group = (0, 1, 2, 3) if ctx.worker < 2 else (1, 2, 3)
        values = torch.full((2 * SEGMENT,), float(ctx.worker))
        continue_with(ctx, round_.tag("mix1"), round_.members.workers, group)
        await average_survivors(ctx, round_, "mix1", values, group=group)
        assert ctx.now() < DEADLINE_S / 10
        return float(values.mean())

    results = run_workers(4, work, network=Network(latency=0.02, deadline=DEADLINE_S)).results
    assert results == {0: 0.5, 1: 0.5, 2: 2.5, 3: 2.5}


def test_between_real_transports_a_split_fails_only_what_follows_from_it() -> None:
    lists = Tag("mix1", 0, phase=1, segment=1)
    earlier, later = (Tag("mix1", 0, phase=2, segment=segment) for segment in (0, 2))

    async def scenario() -> None:
        async with connected() as (first, second):
            answered = asyncio.Event()
            second.decide(lists._replace(part=7), answered.set)
            waiting = asyncio.create_task(second.recv(0, later, DEADLINE_S))
            first.send(1, lists._replace(phase=DECISION + 1, part=8), torch.empty(0), CONTROL)
            with pytest.raises(LinkFailed, match="lost different peers"):
                await waiting
            assert answered.is_set()
            with pytest.raises(LinkFailed):
                await first.send(1, later._replace(part=8), torch.ones(1)).delivered()
            first.send(1, earlier, torch.ones(1))
            assert (await second.recv(0, earlier, DEADLINE_S)).item() == 1

    run(scenario())
