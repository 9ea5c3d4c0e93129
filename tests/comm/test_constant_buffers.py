"""Large buffers are sent only where workers differ in them, with the result of sending all."""

from collections.abc import Awaitable, Callable

import pytest
import torch
from torch import Tensor, nn

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.context import Context, Round
from gossamer.comm.neighbours import mix_buffers
from gossamer.runtime.ending.final_average import average_replicas
from gossamer.sim.network.links import Network
from harnesses.simulated_workers import Outcome, run_workers

CONSTANT = 100_000  # values of each of two buffers


class Quantised:
    """A model with large constant buffers before small ones."""

    def build(self) -> nn.Module:
        model = nn.Linear(1, 1)
        model.register_buffer("mask", torch.full((CONSTANT,), 0.1))
        model.register_buffer("packed", torch.ones(CONSTANT, dtype=torch.int8))
        model.register_buffer("mean", torch.zeros(1))
        model.register_buffer("flags", torch.zeros(3, dtype=torch.bool))
        return model

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        loss: Tensor = model(batch).sum()
        return loss

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.ones(1, 1)

    def eval_batches(self) -> list[Tensor]:
        return [torch.ones(1, 1)]


Way = Callable[[Context, Round], Awaitable[object]]
WAYS: dict[str, Way] = {
    "average": lambda ctx, round_: synchronise_buffers(ctx, round_, (0, 1, 2)),
    "neighbours": lambda ctx, round_: mix_buffers(
        ctx, round_, [(peer, 1 / 3) for peer in range(3) if peer != ctx.worker]
    ),
    "final": lambda ctx, round_: average_replicas(ctx, round_, is_spoilt=False),
}


def agree(
    way: str, *, changes_mask: bool = False, network: Network | None = None, seed: int = 0
) -> Outcome[tuple[Tensor, Tensor]]:
    """Worker 2 alone has a mean of 3, and each worker has its own flag."""

    async def work(ctx: Context, round_: Round) -> tuple[Tensor, Tensor]:
        replica = ctx.replica
        replica.counters[CONSTANT + ctx.worker] = 1
        if ctx.worker == 2:
            replica.buffers[CONSTANT] = 3.0
            replica.buffers[7] += 3.0 * changes_mask
        await WAYS[way](ctx, round_)
        return replica.buffers.clone(), replica.counters.clone()

    return run_workers(3, work, task=Quantised(), network=network, seed=seed)


@pytest.mark.parametrize("way", WAYS)
def test_constant_buffers_are_not_sent_and_keep_their_bits(way: str) -> None:
    outcome = agree(way)
    for floats, integers in outcome.results.values():
        assert torch.equal(floats[:CONSTANT], torch.full((CONSTANT,), 0.1))
        assert float(floats[CONSTANT]) == pytest.approx(1.0)
        assert bool((integers == 1).all())
    assert outcome.ledger.total() < CONSTANT / 5


@pytest.mark.parametrize("way", WAYS)
def test_a_large_buffer_in_which_one_worker_changes_one_value_is_averaged(way: str) -> None:
    for floats, _ in agree(way, changes_mask=True).results.values():
        assert floats[6:9].tolist() == pytest.approx([0.1, 1.1, 0.1])


@pytest.mark.parametrize("way", ["average", "neighbours"])
def test_lost_links_conserve_the_sum_of_compared_buffers(way: str) -> None:
    network = Network(failure_probability=0.3, failure_unit="worker")
    means = [
        [
            float(floats[CONSTANT])
            for floats, _ in agree(way, network=network, seed=seed).results.values()
        ]
        for seed in range(6)
    ]
    assert [sum(each) for each in means] == pytest.approx([3.0] * 6)
    assert any(max(each) > 1.1 for each in means)
