"""A classifier of 15 parameters, for stored runs that need predictions."""

from __future__ import annotations

import torch
from torch import Tensor, nn

import gossamer as gm


class Task:
    def build(self) -> nn.Module:
        return nn.Linear(4, 3)

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.sin(torch.arange(32.0) * (1 + step) + worker).reshape(8, 4)

    def eval_batches(self) -> list[Tensor]:
        return [self.probe_batch()]

    def probe_batch(self) -> Tensor:
        return self.train_batch(9, 0)

    def predict(self, model: nn.Module, batch: Tensor) -> Tensor:
        return model(batch)

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return nn.functional.cross_entropy(model(batch), batch[:, :3].argmax(1))


class Settings(gm.TaskSettings):
    def build(self, training: gm.Training) -> Task:
        return Task()
