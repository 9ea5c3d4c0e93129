"""The race's task: a small Hugging Face Llama on the bytes of Shakespeare's works."""

from __future__ import annotations

import lzma
from collections.abc import Iterator
from functools import cache
from importlib import resources

import torch
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM, get_cosine_schedule_with_warmup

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


def make_model(seed: int) -> LlamaForCausalLM:
    torch.manual_seed(seed)
    sizes = {"hidden_size": 64, "intermediate_size": 176, "num_hidden_layers": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=256, num_attention_heads=2, **sizes))


class Training:
    """AdamW with warm-up, a cosine schedule and clipping, for the sites and for one alone."""

    def __init__(self, model: LlamaForCausalLM, learning_rate: float, num_steps: int) -> None:
        self.model = model
        self.optimizer = torch.optim.AdamW(model.parameters(), lr=learning_rate, fused=True)
        self.scheduler = get_cosine_schedule_with_warmup(self.optimizer, num_steps // 20, num_steps)

    def step(self, batch: Tensor) -> Tensor:
        """Take one optimizer step, and return the batch's loss."""
        self.optimizer.zero_grad()
        loss = self.model(batch, labels=batch, use_cache=False).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.scheduler.step()
        return loss


@torch.no_grad()
def held_out_loss(model: LlamaForCausalLM) -> float:
    rows = sequences()[:HELD_OUT].long()
    return model(rows, labels=rows, use_cache=False).loss.item()


class Task:
    """The same model and data for the simulator."""

    unit = "tokens"
    units_per_batch = TOKENS_PER_STEP

    def build(self) -> LlamaForCausalLM:
        return make_model(0)

    def loss(self, model: LlamaForCausalLM, batch: Tensor) -> Tensor:
        return model(batch, labels=batch, use_cache=False).loss

    def train_batch(self, worker: int, step: int) -> Tensor:
        return next(batches(hash((worker, step))))

    def eval_batches(self) -> list[Tensor]:
        return [sequences()[:HELD_OUT].long()]
