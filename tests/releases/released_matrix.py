"""A regression with one matrix that is just large enough for partial merges, for stored runs."""

from __future__ import annotations

import torch
from torch import Tensor, nn

import gossamer as gm

WIDTH = 66


class Task:
    def build(self) -> nn.Module:
        return nn.Linear(WIDTH, WIDTH, bias=False)

    def train_batch(self, worker: int, step: int) -> Tensor:
        generator = torch.Generator().manual_seed(10 * step + worker)
        return torch.randint(-2, 3, (32, WIDTH), generator=generator).float()

    def eval_batches(self) -> list[Tensor]:
        return [self.train_batch(9, 0)]

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return (model(batch) - batch).square().mean()


class Settings(gm.TaskSettings):
    def build(self, training: gm.Training) -> Task:
        return Task()
