"""Worker 0 receives 1 MB in one piece, over a link whose bandwidth gives the expected times."""

import asyncio
import math
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.comm.transfers import (
    WEIGHTS_BYTES,
    WEIGHTS_S,
    WEIGHTS_WAIT_S,
    announced,
    announced_by_thread,
)
from harnesses.simulated_workers import run_workers

SIZE = 1_000_000


def received(
    seconds: float,
    *,
    announces: bool = True,
    until_s: float = 999,
    size: int = SIZE,
    **given: Any,
) -> Any:
    """Return the outcome, the lines with their times, and the reported state after 30 s."""
    lines, states = [], []

    async def work(ctx: Any, round_: Any) -> None:
        tag = round_.tag("weights")
        if ctx.worker == 1:
            ctx.send(0, tag, torch.ones(SIZE // 4))
            await asyncio.sleep(seconds + 1)
            return
        ctx.transfers.observer = replace(
            ctx.transfers.observer, say=lambda _, text: lines.append((round(ctx.now(), 1), text))
        )
        asyncio.get_running_loop().call_later(30, lambda: states.append(ctx.progress.transfer()))
        block = announced(ctx, "fetching it", size, **given) if announces else nullcontext()
        with suppress(TimeoutError), block as transfer:
            payload = await asyncio.wait_for(ctx.recv(1, tag), until_s)
            if transfer is not None:
                transfer.advance(payload.nbytes)
        assert ctx.progress.transfer() is None

    network = gm.Network(latency=0, bandwidth=SIZE / seconds, deadline=1000)
    return run_workers(2, work, network=network), lines, states


def test_a_long_transfer_states_its_size_and_time_and_shows_progress_within_a_piece() -> None:
    outcome, lines, (state,) = received(40, remedy="set a seed")
    assert lines == [
        (2.5, "worker 0 is fetching it: 62.5 kB of 1 MB, about 37.5 s left; set a seed"),
        (17.5, "worker 0 is fetching it: 438 kB of 1 MB, about 22.5 s left"),
        (32.5, "worker 0 is fetching it: 812 kB of 1 MB, about 7.5 s left"),
        (40.0, "worker 0 has finished fetching it after 40 s"),
    ]
    assert state.left_s == pytest.approx(10)
    assert outcome.records[0][WEIGHTS_BYTES] == (1, SIZE)
    assert outcome.records[0][WEIGHTS_WAIT_S] == (1, pytest.approx(40))


def test_no_time_is_promised_once_the_link_has_carried_more_than_the_size() -> None:
    _, lines, _ = received(40, size=SIZE // 2)
    assert lines[2] == (32.5, "worker 0 is fetching it: 495 kB of 500 kB after 32.5 s")


def test_a_copy_of_unknown_size_shows_its_bytes_so_far() -> None:
    with announced_by_thread("copying", math.inf) as transfer:
        transfer.advance(SIZE)
        assert transfer.line().startswith("is copying: 1 MB after ")


def test_a_short_transfer_beside_the_training_is_only_recorded() -> None:
    outcome, lines, _ = received(9, blocks=False)
    assert not lines
    assert outcome.records[0][WEIGHTS_S] == (1, pytest.approx(9))
    assert WEIGHTS_WAIT_S not in outcome.records[0]


def test_an_abandoned_transfer_is_not_called_finished() -> None:
    _, lines, _ = received(40, until_s=12)
    assert lines[-1] == (12, "worker 0 has stopped fetching it after 12 s")


def test_announcing_changes_no_message_and_no_time() -> None:
    assert received(40)[0].trace_hash == received(40, announces=False)[0].trace_hash
