"""Three workers begin with the first one's weights, and receive only the blocks that differ."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.decoupled.messages import Weights
from gossamer.runtime.transfer.fetch import tensor_pieces
from gossamer.runtime.transfer.shared_start import share_start
from gossamer.training.layout import ParameterLayout
from harnesses.simulated_workers import run_workers
from harnesses.toy_tasks import TinyMLP

SIZES = [slot.end - slot.offset for slot in ParameterLayout.of(TinyMLP().build()).slots]
HEADER_BYTES = 8 * len(Weights(step=0, version=0).header())


def started(change: Callable[[list[Tensor]], object], **given: Any) -> tuple[Any, list[str]]:
    """Start with worker 1's tensors changed; return the ledger and the lines for the user."""
    lines = []
    first = torch.arange(float(sum(SIZES)))

    async def work(ctx: Any, _: Any) -> Tensor:
        transfers = ctx.transfers
        transfers.observer = replace(transfers.observer, say=lambda _, text: lines.append(text))
        ctx.replica.parameters.copy_(first)
        if ctx.worker == 1:
            change(list(ctx.replica.parameters.split(SIZES)))
        await share_start(ctx, [0, 1, 2])
        return ctx.replica.parameters.clone()

    outcome = run_workers(3, work, task=TinyMLP(), **given)
    assert all(torch.equal(outcome.results[worker], first) for worker in range(3))
    return outcome.ledger, lines


def test_only_the_tensor_that_differs_is_sent() -> None:
    ledger, lines = started(lambda tensors: tensors[-2].copy_(tensors[-2].roll(2)))  # equal sums
    assert ledger.total(kind=Weights.kind) == 4 * SIZES[-2] + HEADER_BYTES
    assert not lines


def test_each_worker_receives_only_its_blocks_of_a_large_tensor_and_of_the_buffers() -> None:
    block = 1024
    task = TinyMLP(num_inputs=16 * block, num_hidden=1)
    changed_values = {0: [], 1: [5, 9 * block], 2: [16 * block - 1]}

    async def work(ctx: Any, _: Any) -> Tensor:
        replica = ctx.replica
        replica.buffers = torch.arange(8.0 * block)
        replica.parameters.copy_(torch.arange(replica.parameters.numel()))
        replica.parameters[changed_values[ctx.worker]] = -1
        replica.buffers[3 * block] = -1 if ctx.worker == 2 else 0
        replica.counters = torch.tensor([7, ctx.worker == 1])
        await share_start(ctx, [0, 1, 2])
        return torch.cat([replica.parameters, replica.buffers, replica.counters])

    outcome = run_workers(3, work, task=task)
    assert outcome.results[0].min() == 0
    assert all(torch.equal(outcome.results[0], outcome.results[worker]) for worker in (1, 2))
    assert outcome.ledger.total(kind=Weights.kind) == 4 * 4 * block + 8 * 2 + 4 * HEADER_BYTES
    assert outcome.ledger.total(kind="start") < 3 * 4 * block  # the digests


def test_a_long_start_names_the_seed_at_both_ends() -> None:
    network = gm.Network(bandwidth="10Mbit/s", deadline=20)  # for 64 s
    _, lines = started(torch._foreach_neg_, network=network, timing=gm.Timing(parameters=2e7))
    advised = {line.partition(":")[0] for line in lines if "set the same seed" in line}
    assert advised == {
        "worker 0 is sending the run's first weights",
        "worker 1 is fetching the run's first weights",
    }


def test_a_large_tensor_travels_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.runtime.transfer.fetch.PIECE_VALUES", 3)
    ledger, _ = started(torch._foreach_neg_)
    num_pieces = sum(-(-size // 3) for size in SIZES)
    assert ledger.total(kind=Weights.kind) == 4 * sum(SIZES) + HEADER_BYTES * num_pieces


def test_very_many_tensors_share_their_pieces() -> None:
    pieces = tensor_pieces(ParameterLayout.of(nn.ParameterList([*torch.ones(2500, 2)])))
    assert len(pieces) <= 1024
    assert [i for span in pieces for i in range(span.start, span.stop)] == list(range(5000))
