"""A task for runs without numerics, whose cost alone is of interest."""

import torch
from torch import Tensor, nn

_WIDTH = 256


class Shapes:
    """A model of equal tensors, which is never trained.

    Args:
        num_tensors: their number; as many fragments of equal size can be made of them.
    """

    def __init__(self, num_tensors: int) -> None:
        self._num_tensors = num_tensors

    def build(self) -> nn.Module:
        layers = [nn.Linear(_WIDTH, _WIDTH, bias=False) for _ in range(self._num_tensors)]
        return nn.Sequential(*layers)

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        loss: Tensor = model(batch).sum()
        return loss

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.zeros(1, _WIDTH, device="cpu")

    def eval_batches(self) -> list[Tensor]:
        return []
