"""Large buffers that change, such as an EMA's, share a slow link with the default's merges."""

from collections import defaultdict
from itertools import pairwise
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from harnesses.decoupled_runs import FAST, QUIET
from harnesses.listeners import Warnings

CHUNK = 1 << 15
NUM_CHUNKS = 8
BYTES_PER_S = 62_500  # for each of two learners, on the syncer's link
SLOW = Network(bandwidth="1Mbit/s", latency="1ms")
H = 16
STEP_S = 0.25


class Shadowed:
    """Worker m adds m + 1 to its large buffer in each step; worker 0 notes what merges change."""

    def __init__(self) -> None:
        self.num_steps = 0
        self.averaged_at: dict[int, list[int]] = defaultdict(list)  # by chunk
        self.merged_at: list[int] = []
        self._shadow = torch.zeros(NUM_CHUNKS)
        self._weight = 0.0

    def build(self) -> nn.Module:
        model = nn.Linear(1 << 17, 1, bias=False)
        nn.init.zeros_(model.weight)
        model.register_buffer("shadow", torch.zeros(NUM_CHUNKS * CHUNK))
        return model

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.tensor([float(worker)])

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        if model.training:
            model.shadow.add_(batch + 1)
        if model.training and not batch:
            self._observe(model)
        return -(model.weight * batch).sum()  # worker 0 has no gradient

    def _observe(self, model: nn.Module) -> None:
        self.num_steps += 1
        shadow = model.shadow[::CHUNK].clone()
        for chunk in (shadow != self._shadow + 1).nonzero().flatten().tolist():
            self.averaged_at[chunk].append(self.num_steps)
        self._shadow = shadow
        weight = float(model.weight.detach().sum())
        if weight != self._weight:
            self.merged_at.append(self.num_steps)
        self._weight = weight

    def eval_batches(self) -> list[Tensor]:
        return [torch.zeros(1)]


def trained(network: Network, rounds: int, **settings: Any) -> tuple[Shadowed, Any, Warnings]:
    task = Shadowed()
    warnings = Warnings()
    result = simulate(
        method=DecoupledDiLoCo(inner_steps=H, **settings),
        task=task,
        workers=2,
        rounds=rounds,
        network=network,
        timing=Timing(step_time=STEP_S),
        measure=QUIET,
        listener=warnings,
    )
    return task, result, warnings


@pytest.mark.extended
def test_merges_go_on_while_the_chunks_take_turns_on_a_slow_link() -> None:
    rounds = 48
    task, _, warnings = trained(SLOW, rounds)
    assert max(after - before for before, after in pairwise(task.merged_at)) <= 2 * H
    assert sorted(task.averaged_at) == list(range(NUM_CHUNKS))
    num_sent = sum(map(len, task.averaged_at.values()))
    assert 4 * CHUNK * num_sent <= rounds * H * STEP_S * BYTES_PER_S / 7
    assert any("1.05 MB of the model's buffers change" in line for line in warnings.said)


@pytest.mark.extended
def test_a_fast_link_carries_all_chunks_in_each_round() -> None:
    task, _, warnings = trained(FAST, rounds=6)
    for chunk in range(
        NUM_CHUNKS
    ):  # the first two boundaries name the changes and measure the link
        assert task.averaged_at[chunk][-3:] == [3 * H + 2, 4 * H + 2, 5 * H + 2]
    assert not any("buffers" in line for line in warnings.said)
