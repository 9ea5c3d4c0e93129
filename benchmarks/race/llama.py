"""The race's task: a small Llama on the bytes of Shakespeare's works."""

from __future__ import annotations

import lzma
import math
from collections.abc import Iterator
from functools import cache
from importlib import resources

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from gossamer.tasks.models.llama import Llama, LlamaShape

BATCH_SIZE = 4
SEQUENCE_LENGTH = 32
TOKENS_PER_STEP = BATCH_SIZE * SEQUENCE_LENGTH
HELD_OUT = 256  # sequences


@cache
def sequences() -> Tensor:
    """Return the text in shuffled rows, of which the first are held out."""
    text = lzma.decompress((resources.files("gossamer") / "data/shakespeare.txt.xz").read_bytes())
    tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8)
    rows = tokens.unfold(0, SEQUENCE_LENGTH, SEQUENCE_LENGTH)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def batches(seed: int) -> Iterator[Tensor]:
    """Yield random batches without end."""
    rows, generator = sequences()[HELD_OUT:], torch.Generator().manual_seed(seed)
    while True:
        yield rows[torch.randint(len(rows), (BATCH_SIZE,), generator=generator)].long()


def make_model(seed: int) -> Llama:
    torch.manual_seed(seed)
    return Llama(LlamaShape(dim=64, num_layers=1, num_heads=2, num_kv_heads=2, ffn_dim=448))


def loss_of(model: Llama, batch: Tensor) -> Tensor:
    return cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())


class Training:
    """AdamW with warm-up, a cosine schedule and clipping, for the sites and for one alone."""

    def __init__(self, model: Llama, learning_rate: float, num_steps: int) -> None:
        self.model = model
        self.optimizer = torch.optim.AdamW(model.parameters(), lr=learning_rate, fused=True)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(
            self.optimizer,
            lambda step: min(20 * step / num_steps, math.cos(math.pi / 2 * step / num_steps) ** 2),
        )

    def step(self, batch: Tensor) -> Tensor:
        """Take one optimizer step, and return the batch's loss."""
        self.optimizer.zero_grad()
        loss = loss_of(self.model, batch)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.scheduler.step()
        return loss


@torch.no_grad()
def held_out_loss(model: Llama) -> float:
    rows = sequences()[:HELD_OUT].long()
    return loss_of(model, rows).item()


class Task:
    """The same model and data for the simulator."""

    unit = "tokens"
    units_per_batch = TOKENS_PER_STEP

    def build(self) -> Llama:
        return make_model(0)

    def loss(self, model: Llama, batch: Tensor) -> Tensor:
        return loss_of(model, batch)

    def train_batch(self, worker: int, step: int) -> Tensor:
        return next(batches(hash((worker, step))))

    def eval_batches(self) -> list[Tensor]:
        return [sequences()[:HELD_OUT].long()]
