"""The benchmark's training programs, as written for one machine; each takes a few seconds.

The default's rules were chosen on `CHOOSING`. Nothing was tuned on `HELD_APART`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import networks
import task_data
import torch
from task_data import BERT, CHARACTERS, INTENTS, LENGTH, MINILM, PYTHIA, Data, pretrained
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

WARM_UP = 0.05  # of the steps
ADAMW = partial(torch.optim.AdamW, weight_decay=0.01, fused=True)
SGD = partial(torch.optim.SGD, momentum=0.9, weight_decay=5e-4, fused=True)


def rate_share(step: int, steps: int) -> float:
    """Return a step's share of the peak rate: a linear warm-up, and a linear decay to zero."""
    return max(0, min((step + 1) / (WARM_UP * steps), 1, (steps - step) / ((1 - WARM_UP) * steps)))


@dataclass(frozen=True, kw_only=True)
class Task:
    """A training program."""

    network: Callable[[], nn.Module]
    data: Callable[[], Data]
    batch_size: int
    learning_rate: float
    epochs: int = 1
    optimizer_type: partial[Optimizer] = ADAMW
    is_fine_tuning: bool = False

    @property
    def steps(self) -> int:
        """Return the steps of the program alone."""
        return self.epochs * (len(self.data().train) // self.batch_size)

    def scaled(self, *, rate: float = 1, batch: int = 1) -> Task:
        """Return the program with multiples of its learning rate and batch size."""
        return replace(
            self, learning_rate=self.learning_rate * rate, batch_size=self.batch_size * batch
        )

    def model(self, seed: int) -> nn.Module:
        self.network()  # the first call loads files, and may draw random numbers for that
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return self.network().train()

    def optimizer(self, model: nn.Module) -> Optimizer:
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        return self.optimizer_type(trained, lr=self.learning_rate)

    def scheduler(self, optimizer: Optimizer, steps: int) -> LambdaLR:
        return LambdaLR(optimizer, lambda step: rate_share(step, steps))

    def batches(self, seed: int) -> Tensor:
        """Return the examples' numbers in all epochs, as [steps, batch_size]."""
        generator, count = torch.Generator().manual_seed(seed), len(self.data().train)
        used = count - count % self.batch_size
        epochs = [torch.randperm(count, generator=generator)[:used] for _ in range(self.epochs)]
        return torch.cat(epochs).view(-1, self.batch_size)

    def loss(self, model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor:
        inputs, targets = batch
        return functional.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())

    @torch.no_grad()
    def score(self, model: nn.Module) -> dict[str, float]:
        """Return the held-out loss and accuracy."""
        inputs, targets = self.data().held_out.tensors
        logits = torch.cat([model(part) for part in inputs.split(100)]).flatten(0, -2)
        targets = targets.flatten()
        hits = (logits.argmax(dim=1) == targets)[targets != task_data.IGNORED]
        loss = functional.cross_entropy(logits, targets)
        return {"loss": round(float(loss), 4), "accuracy": round(float(hits.float().mean()), 4)}


def _intents(name: str, layers: int, count: int, *, lora: bool = False) -> partial[Task]:
    def network() -> nn.Module:
        model = networks.Classifier(pretrained(name), layers, INTENTS)
        if lora:
            networks.add_adapters(model.layers, "query", "value")
        return model

    data = partial(task_data.intents, name, layers, count)
    return partial(Task, network=network, data=data, is_fine_tuning=True)


def _language(source: str, layers: int, count: int, *, lora: bool = False) -> partial[Task]:
    load = partial(task_data.next_tokens, source, layers, count)

    def network() -> nn.Module:
        model = networks.Decoder(pretrained(PYTHIA), layers, load()[1], LENGTH)
        if lora:
            networks.add_adapters(model, "query_key_value", "dense_4h_to_h")
        return model

    return partial(Task, network=network, data=lambda: load()[0], is_fine_tuning=True)


def _characters(width: int, count: int) -> partial[Task]:
    network = partial(networks.Transformer, CHARACTERS, width, LENGTH)
    return partial(Task, network=network, data=partial(task_data.characters, count))


CHOOSING = {
    "bert_full": _intents(BERT, 1, 6400)(batch_size=8, learning_rate=1e-4),
    "pythia_lora": _language("queries", 1, 1600, lora=True)(batch_size=2, learning_rate=2e-4),
    "transformer_short": _characters(32, 12_800)(batch_size=8, learning_rate=8e-3),
    "cnn_sgd": Task(
        network=networks.cnn,
        data=partial(task_data.clothes, 25_600),
        batch_size=16,
        learning_rate=0.02,
        optimizer_type=SGD,
    ),
}
HELD_APART = {
    "minilm_full": _intents(MINILM, 1, 3200)(batch_size=8, learning_rate=5e-5),
    "minilm_lora": _intents(MINILM, 1, 3200, lora=True)(batch_size=8, learning_rate=3e-4),
    # Further epochs hardly lower its held-out loss.
    "pythia_levelled": _language("plays", 1, 480)(batch_size=2, learning_rate=1e-4, epochs=4),
    "transformer_long": _characters(24, 32_000)(batch_size=4, learning_rate=3e-3),
}
TASKS = CHOOSING | HELD_APART
TWO_MACHINES = _language("queries", 2, 1920)(batch_size=8, learning_rate=5e-5)
