"""Syncers weight workers by their batch sizes, even if the task does not count its samples."""

import pytest
import torch
from torch import Tensor, nn

from gossamer.methods import AsyncDiLoCo, DecoupledDiLoCo, Method
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training

OUTER = {"inner_steps": 1, "outer_learning_rate": 1.0, "outer_momentum": 0.0}


class OwnWeight:
    """An SGD step of worker m moves weight m from 0 to the learning rate, and no other."""

    def build(self) -> nn.Module:
        model = nn.Linear(2, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        loss: Tensor = -model(batch).mean()
        return loss

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.eye(2)[worker].repeat(12, 1)

    def eval_batches(self) -> list[Tensor]:
        return [torch.eye(2)]


@pytest.mark.parametrize(
    ("method", "weights"),
    [
        # The paper's weight is tokens * tokens / steps.
        (DecoupledDiLoCo(**OUTER, quorum=2, due_steps=0, merge="average"), (12**2, 3**2)),
        (AsyncDiLoCo(**OUTER), (12, 3)),
    ],
)
def test_batches_of_12_and_3_are_not_weighed_alike(
    method: Method, weights: tuple[int, int]
) -> None:
    training = Training(
        workers=2,
        rounds=1,
        batch_sizes=(12, 3),
        optimizer="sgd",
        learning_rate=1.0,
        schedule="constant",
        weight_decay=0,
        clip_norm=0,
    )
    result = simulate(method=method, task=OwnWeight(), training=training)
    last = max(result.parameters.tolist(), key=sum)  # the worker that has heard of both
    assert last == pytest.approx([weight / sum(weights) for weight in weights])
    assert result.summary["samples"] == 12 + 3
