"""A model and data of your own: a small network that learns a wave from noisy samples.

    gossamer init my-model --kind own-model

writes a copy of this file and a recipe that names it.
"""

import torch
from pydantic import Field
from torch import Tensor, nn

from gossamer import TaskSettings, Training

Batch = tuple[Tensor, Tensor]


class WavesTask:
    """The model, the loss and the data. Any object with these four methods works."""

    def __init__(self, batch_size: int, noise: float) -> None:
        self.batch_size, self.noise = batch_size, noise

    def build(self) -> nn.Module:
        """Return a new model, a `torch.nn.Module`."""
        return nn.Sequential(
            nn.Linear(1, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1)
        )

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the mean loss of a batch."""
        inputs, targets = batch
        return nn.functional.mse_loss(model(inputs), targets)

    def train_batch(self, worker: int, step: int) -> Batch:
        """Return a worker's batch for a step: always the same one, so that runs can be repeated."""
        generator = torch.Generator().manual_seed(1_000_000 * worker + step)
        inputs = 6 * torch.rand(self.batch_size, 1, generator=generator) - 3
        noise = torch.randn(self.batch_size, 1, generator=generator)
        return inputs, torch.sin(2 * inputs) + self.noise * noise

    def eval_batches(self) -> list[Batch]:
        """Return the held-out set."""
        inputs = torch.linspace(-3, 3, 256)[:, None]
        return [(inputs, torch.sin(2 * inputs))]


class Waves(TaskSettings):
    """The recipe's [task]: each field is a key that can be set there."""

    noise: float = Field(0.1, ge=0, description="standard deviation of the targets' noise")

    def build(self, train: Training) -> WavesTask:
        """Return the task."""
        return WavesTask(train.batch_size, self.noise)
