"""Worker 0 fetches weights from worker 1, which has version 7 of two fragments."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.comm.tasks import in_background
from gossamer.decoupled.messages import Weights, send
from gossamer.errors import TimedOut
from gossamer.runtime.ending.model_agreement import FinalUpdates
from gossamer.runtime.transfer.fetch import Fetcher, serve
from gossamer.training.layout import gather
from harnesses.simulated_workers import run_workers
from harnesses.toy_tasks import TinyMLP

METHOD = gm.DecoupledDiLoCo(inner_steps=2, fragments=2)
TIMEOUT_S, SERVES_S = 1.0, 30.0


def fragments_of(ctx: Any) -> Any:
    return METHOD.lent_fragments(ctx.replica.layout)


def fetched(ask: Callable[[Any, Fetcher], Awaitable[Any]], **network: Any) -> Any:
    async def work(ctx: Any, _: Any) -> Any:
        if ctx.worker == 0:
            return await ask(ctx, Fetcher(ctx, lambda: [1], TIMEOUT_S))
        weights = torch.full_like(ctx.replica.parameters, 7)
        send(ctx, 0, Weights(step=0, version=1, payload=weights))  # answers an abandoned request
        parts = [partial(gather, weights, part.slices) for part in fragments_of(ctx)]
        with in_background(serve(ctx, parts, version=lambda _: 7)):
            return await asyncio.sleep(SERVES_S)

    links = gm.Network(latency=0.01, deadline=100, **network)
    return run_workers(2, work, network=links, task=TinyMLP()).results[0]


def test_an_answer_to_an_earlier_request_is_not_taken() -> None:
    async def ask(_: Any, fetcher: Fetcher) -> Weights:
        await asyncio.sleep(1)
        return await fetcher.fetch(1, 0)

    assert fetched(ask).version == 7


def test_the_timeout_limits_silence_and_not_a_transfer() -> None:
    async def ask(ctx: Any, fetcher: Fetcher) -> None:
        await asyncio.sleep(SERVES_S / 2)
        began_s = ctx.now()
        assert (await fetcher.fetch(1, 1)).version == 7
        assert ctx.now() - began_s > 2 * TIMEOUT_S
        await asyncio.sleep(SERVES_S)
        with pytest.raises(TimedOut):
            await fetcher.fetch(1, 1)

    numel = sum(parameter.numel() for parameter in TinyMLP().build().parameters())
    fetched(ask, bandwidth=4 * numel / 10)


def test_a_fragment_with_unmerged_work_keeps_its_anchor_at_the_end() -> None:
    """Its work is the parameters minus the anchor, so a newer anchor would undo others' merges."""

    async def ask(ctx: Any, _: Fetcher) -> list[int]:
        state, ctx.present_syncers = METHOD.init(ctx.replica), lambda: (1,)
        state.tokens[0] = 5
        await FinalUpdates(ctx, state, fragments_of(ctx), METHOD.inner_steps).fetch_stale([1, 1])
        return state.versions.tolist()

    assert fetched(ask) == [0, 7]
