"""Norms of long vectors are exact, and those of short ones keep their bits."""

import math

import pytest
import torch
from torch import Tensor, nn

from gossamer.core.tensors.values import NORM_AT_ONCE_MAX, norm_of
from gossamer.training.engine import Engine
from gossamer.training.settings import Training
from gossamer.training.sharding import Placement, placed
from harnesses.shard_groups import shard_groups

LONG = NORM_AT_ONCE_MAX + 5


class Slope:
    """A task whose gradient is 0.1 in each of many parameters."""

    def build(self) -> nn.Module:
        return nn.ParameterList([torch.zeros(LONG)])

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return next(model.parameters()).sum() * batch[0]

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.tensor([0.1])

    def eval_batches(self) -> list[Tensor]:
        return [self.train_batch(0, 0)]


def test_a_long_gradient_is_clipped_to_its_limit() -> None:
    training = Training(optimizer="sgd", learning_rate=1.0, clip_norm=2.0, device="cpu")
    engine = Engine(Slope(), training, seed=0, total_steps=1, real=True)
    _, (replica,) = engine.new_replicas(1)
    engine.train(replica, 1)
    length = -float(replica.parameters[0]) * math.sqrt(LONG)
    assert length == pytest.approx(2.0 * replica.learning_rate, rel=1e-4)


def test_long_rows_have_a_norm_each() -> None:
    rows = torch.tensor([[0.1], [0.3]]).repeat(1, LONG)
    assert (norm_of(rows) / math.sqrt(LONG)).tolist() == pytest.approx([0.1, 0.3], rel=1e-4)


def test_short_vectors_keep_the_bits_of_pytorch() -> None:
    rows = torch.randn(2, 300_000, generator=torch.Generator().manual_seed(0))
    assert torch.equal(norm_of(rows), torch.linalg.vector_norm(rows, dim=1))
    assert torch.equal(norm_of(rows[0]), torch.linalg.vector_norm(rows[0]))


def test_a_sharded_vector_has_its_norm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.core.tensors.values.NORM_AT_ONCE_MAX", 4)
    with shard_groups(2) as groups:
        values = placed(groups[0], torch.full((400,), 0.1), Placement.by_rows((400,), 2))
        assert float(norm_of(values)) == pytest.approx(2.0)
