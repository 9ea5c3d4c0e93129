"""The benchmark's training programs, as written for one machine.

Batches are accumulated in eight parts, except the GANs'. The names in `USUAL` end in the batch. The
others end in the model's width, and their gradients are clipped.
Fine-tuning trains all transformer layers, or adapters in all of them. Its embeddings are frozen,
except in `VOCABULARY`, whose tasks train an embedding and a head.
"""

import math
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


@dataclass(frozen=True, kw_only=True)
class Task:
    """A training program.

    Attributes:
        accumulate: the micro-batches of which a batch consists.
        clip_norm: the limit on a gradient's norm; 0: none.
        job: the job in `jobs.py` as which its runs on several sites are timed.
        decays: after a linear warm-up, the learning rate falls linearly to zero; else it stays.
        hold: a factor on the falling learning rate, which stays at its peak for longer.
    """

    network: Callable[[], nn.Module]
    data: Callable[[], Data]
    batch_size: int
    learning_rate: float
    job: str
    accumulate: int = 1
    clip_norm: float = 0
    epochs: float = 1
    decays: bool = True
    hold: float = 1
    optimizer_type: partial[Optimizer] = ADAMW
    is_fine_tuning: bool = False

    @property
    def steps(self) -> int:
        """Return the steps of the program alone."""
        return int(self.epochs * len(self.data().train)) // self.batch_size

    def scaled(self, *, rate: float = 1, epochs: float = 1) -> Task:
        """Return the program with multiples of its learning rate and length."""
        return replace(self, learning_rate=self.learning_rate * rate, epochs=self.epochs * epochs)

    def rate_share(self, step: int, steps: int) -> float:
        """Return a step's share of the peak learning rate; 0 after the last step."""
        left = (steps - step) / ((1 - WARM_UP) * steps) if self.decays else step < steps
        return max(0, min((step + 1) / (WARM_UP * steps), 1, self.hold * left))

    def model(self, seed: int) -> nn.Module:
        self.network()  # the first call loads files, and may draw random numbers for that
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return self.network().train()

    def optimizer(self, model: nn.Module) -> Optimizer:
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        return self.optimizer_type(trained, lr=self.learning_rate)

    def scheduler(self, optimizer: Optimizer, steps: int) -> LambdaLR:
        return LambdaLR(optimizer, lambda step: self.rate_share(step, steps))

    def batches(self, seed: int) -> Tensor:
        """Return the examples' numbers in all epochs, as [steps, batch_size]."""
        generator, count = torch.Generator().manual_seed(seed), len(self.data().train)
        epochs = [torch.randperm(count, generator=generator) for _ in range(math.ceil(self.epochs))]
        return torch.cat(epochs)[: self.steps * self.batch_size].view(-1, self.batch_size)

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

    @torch.no_grad()
    def judge(self, model: nn.Module, seed: int) -> dict[str, float]:
        """Return the score and, for fine-tuning, how far the weights moved and what was forgotten.

        Forgetting is measured on other text: the rise in a language model's loss, or the mean
        cosine distance between an encoder's outputs and its first ones.
        """
        if (other := self.data().other) is None:
            return self.score(model)
        first, batch = self.model(seed), other[:]
        pairs = zip(model.parameters(), first.parameters(), strict=True)
        moved = math.hypot(*(float(now.dist(before)) for now, before in pairs))
        if isinstance(model, networks.Classifier):
            outputs = model.encode(*batch), first.encode(*batch)
            forgot = 1 - functional.cosine_similarity(*outputs, dim=-1).mean()
        else:
            forgot = self.loss(model, batch) - self.loss(first, batch)
        return self.score(model) | {"moved": round(moved, 4), "forgot": round(float(forgot), 4)}


class GanTask(Task):
    """A program that trains `networks.Gans`."""

    def loss(self, model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor:
        return model.loss(*batch)

    @torch.no_grad()
    def score(self, model: nn.Module) -> dict[str, float]:
        """Return as the loss the samples' Wasserstein distance from the data, by coordinate."""
        noise, real = self.data().held_out.tensors
        made, wanted = (points.sort(dim=-2).values for points in (model(noise), real))
        return {"loss": round(float(functional.l1_loss(made, wanted.expand_as(made))), 4)}


class RegressionTask(Task):
    """A program with real-valued targets, and the mean squared error as its loss."""

    def loss(self, model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor:
        inputs, targets = batch
        return functional.mse_loss(model(inputs), targets)

    @torch.no_grad()
    def score(self, model: nn.Module) -> dict[str, float]:
        return {"loss": round(float(self.loss(model, self.data().held_out.tensors)), 4)}


def _intents(name: str, layers: int, count: int) -> partial[Task]:
    def network() -> nn.Module:
        return networks.Classifier(pretrained(name), layers, INTENTS)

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


def _words(count: int, *, is_fine_tuning: bool) -> partial[Task]:
    load = partial(task_data.words, count)

    def network() -> nn.Module:
        if is_fine_tuning:
            return networks.with_trained_vocabulary(pretrained(PYTHIA), load()[1], LENGTH)
        return networks.TiedConvolution(task_data.WORDS, 128)

    return partial(Task, network=network, data=lambda: load()[0], is_fine_tuning=is_fine_tuning)


def _characters(source: str, width: int, layers: int, count: int) -> partial[Task]:
    network = partial(networks.Transformer, CHARACTERS, width, layers, LENGTH)
    return partial(Task, network=network, data=partial(task_data.characters, source, count))


# Each learning rate is where the search for the best one begins.
_ACCUMULATED = {"accumulate": 8, "job": "C"}
USUAL = {
    "transformer_64": _characters("plays", 32, 1, 60_000)(
        batch_size=64, learning_rate=1.6e-2, **_ACCUMULATED
    ),
    "transformer_deep_32": _characters("queries", 32, 4, 19_200)(
        batch_size=32, learning_rate=8e-3, **_ACCUMULATED
    ),
    "cnn_sgd_128": Task(
        network=networks.cnn,
        data=partial(task_data.clothes, 60_000),
        batch_size=128,
        epochs=2,
        learning_rate=0.16,
        optimizer_type=SGD,
        **_ACCUMULATED,
    ),
    "bert_full_32": _intents(BERT, 2, 4800)(
        batch_size=32, epochs=2, learning_rate=1.6e-3, accumulate=8, job="A"
    ),
    "pythia_full_16": _language("plays", 6, 4800)(
        batch_size=16, learning_rate=2e-4, **_ACCUMULATED
    ),
    "pythia_lora_16": _language("queries", 6, 4800, lora=True)(
        batch_size=16, learning_rate=3.2e-3, accumulate=8, job="D"
    ),
}
_LIKE_REAL_JOBS = _ACCUMULATED | {"batch_size": 32, "clip_norm": 1.0}
WIDE = {
    "bert_w128": _intents(BERT, 2, 4800)(epochs=2, learning_rate=1.6e-3, **_LIKE_REAL_JOBS),
    "minilm_w384": _intents(MINILM, 2, 4800)(epochs=2, learning_rate=8e-4, **_LIKE_REAL_JOBS),
    "scratch_w256": _characters("plays", 256, 2, 19_200)(learning_rate=1e-3, **_LIKE_REAL_JOBS),
    "long_w128": _characters("plays", 128, 2, 76_800)(learning_rate=2e-3, **_LIKE_REAL_JOBS),
}
QUICK = {  # for the sweep, which needs dozens of runs
    "scratch_w128": _characters("plays", 128, 2, 9600)(learning_rate=4e-3, **_LIKE_REAL_JOBS),
}
_SMALLER_BATCH = _LIKE_REAL_JOBS | {"batch_size": 16}
VOCABULARY = {
    "tied_w128": _words(4800, is_fine_tuning=False)(learning_rate=4e-3, **_SMALLER_BATCH),
    "lora_head_w128": _words(2400, is_fine_tuning=True)(learning_rate=1e-3, **_SMALLER_BATCH),
}
GANS = GanTask(
    network=partial(networks.Gans, count=24, noise=4, width=32),
    data=partial(task_data.points, 4, 3200),
    batch_size=16,
    epochs=8,
    learning_rate=2e-3,
    optimizer_type=partial(ADAMW, betas=(0.5, 0.999), weight_decay=0.0),
    job="C",
)
REGRESSIONS = {
    f"regression_{layers}": RegressionTask(
        network=partial(networks.perceptron, width, layers),
        data=partial(task_data.noisy_map, width, 9600),
        learning_rate=4e-3,
        **_LIKE_REAL_JOBS,
    )
    for layers, width in ((1, 640), (2, 448))  # a narrower fragment would get no factors
}
TASKS = USUAL | WIDE | QUICK | VOCABULARY | REGRESSIONS | {"gans": GANS}
