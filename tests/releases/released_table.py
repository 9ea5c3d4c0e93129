"""A classifier of 4.2 million parameters, whose checkpoints compress well.

Its table's rows repeat, and the data touch only one row in 256.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

import gossamer as gm

_ROWS, _WIDTH, _CLASSES, _STRIDE = 65536, 64, 16, 256


class Task:
    def build(self) -> nn.Module:
        model = nn.Sequential(nn.Embedding(_ROWS, _WIDTH), nn.Linear(_WIDTH, _CLASSES))
        with torch.no_grad():
            model[0].weight.copy_(0.1 * torch.sin(torch.arange(float(_WIDTH))))
        return model

    def train_batch(self, worker: int, step: int) -> Tensor:
        return (torch.arange(32) * 7 + 45 * step + 128 * worker) % (_ROWS // _STRIDE)

    def eval_batches(self) -> list[Tensor]:
        return [torch.arange(_ROWS // _STRIDE)]

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return nn.functional.cross_entropy(model(batch * _STRIDE), batch % _CLASSES)


class Settings(gm.TaskSettings):
    def build(self, training: gm.Training) -> Task:
        return Task()
