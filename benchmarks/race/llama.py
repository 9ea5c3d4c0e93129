"""The race's task: a small Llama on the bytes of Shakespeare's works."""

from __future__ import annotations

import lzma
import math
from functools import cache
from importlib import resources

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR

from gossamer.tasks.models.llama import Llama, LlamaShape

MICRO_BATCH = 4
ACCUMULATE = 4
BATCH_SIZE = ACCUMULATE * MICRO_BATCH
SEQUENCE_LENGTH = 32
TOKENS_PER_MICRO_BATCH = MICRO_BATCH * SEQUENCE_LENGTH
HELD_OUT = 256  # sequences


@cache
def sequences() -> Tensor:
    """Return the text in shuffled rows, of which the first are held out."""
    text = lzma.decompress((resources.files("gossamer") / "data/shakespeare.txt.xz").read_bytes())
    tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8)
    rows = tokens.unfold(0, SEQUENCE_LENGTH, SEQUENCE_LENGTH)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def examples(seed: int, num_steps: int) -> Tensor:
    """Return the rows of an epoch of so many optimizer steps, in random order."""
    rows = sequences()[HELD_OUT:]
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))
    return rows[order[: num_steps * BATCH_SIZE]].long()


def make_model(seed: int) -> Llama:
    torch.manual_seed(seed)
    return Llama(LlamaShape(dim=64, num_layers=1, num_heads=2, num_kv_heads=2, ffn_dim=448))


def loss_of(model: Llama, batch: Tensor) -> Tensor:
    return cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())


def make_optimizer(model: Llama, learning_rate: float) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=learning_rate, fused=True)


def make_scheduler(optimizer: torch.optim.Optimizer, num_steps: int) -> LambdaLR:
    """Return a cosine schedule with a warm-up of 5 %."""

    def factor(step: int) -> float:
        progress = step / num_steps
        return min(20 * progress, math.cos(math.pi / 2 * progress) ** 2)

    return LambdaLR(optimizer, factor)


def update(model: Llama, optimizer: torch.optim.Optimizer, scheduler: LambdaLR) -> None:
    """Take one optimizer step with the clipped gradient."""
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()


def trained_alone(seed: int, learning_rate: float, num_steps: int) -> Llama:
    """Return the model of the sites' program on one machine, without Gossamer."""
    model = make_model(seed)
    optimizer = make_optimizer(model, learning_rate)
    scheduler = make_scheduler(optimizer, num_steps)
    for batch in examples(seed, num_steps).split(BATCH_SIZE):
        loss_of(model, batch).backward()
        update(model, optimizer, scheduler)
    return model


@torch.no_grad()
def held_out_loss(model: Llama) -> float:
    rows = sequences()[:HELD_OUT].long()
    return loss_of(model, rows).item()


class Task:
    """The same model and data for the simulator."""

    unit = "tokens"
    units_per_batch = TOKENS_PER_MICRO_BATCH

    def build(self) -> Llama:
        return make_model(0)

    def loss(self, model: Llama, batch: Tensor) -> Tensor:
        return loss_of(model, batch)

    def train_batch(self, worker: int, step: int) -> Tensor:
        return examples(hash((worker, step)), 1)[:MICRO_BATCH]

    def eval_batches(self) -> list[Tensor]:
        return [sequences()[:HELD_OUT].long()]
