"""The share that a site's own data gets, with and without `train.data_weights`. Simulated.

    python benchmarks/own_data.py --methods gasloc diloco --parts number digits texts

number  A model of one number, which the last site's data pulls to 1 and the others' to 0, so it
        ends at that site's share. The site has a quarter of the speed and of the batch.
digits  The odd digits are at a site with a third of the speed: accuracy on each site's classes.
texts   Python source is at a site with a quarter of the speed, plays at the other. Printed is the
        gain on the source over a model that has read only plays, as a share of the gain of one
        machine that reads the same mixture.
"""

from __future__ import annotations

import argparse
import gzip
import inspect
import lzma
import tarfile
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.sim.listener import NullListener
from gossamer.sim.simulate import SimulationResult

DATA = Path(gm.__file__).parent / "data"
METHODS: dict[str, dict[str, Any]] = {
    "diloco": {"outer": "auto"},
    "factored_gossip": {"outer": "auto"},
    "gasloc": {"outer": "auto", "local_steps": "by_speed"},
    "decoupled_diloco": {"outer": "auto"},
    "local_mixvr": {},
}
PLAIN_SGD = {"optimizer": "sgd", "weight_decay": 0, "clip_norm": 0, "final_learning_rate": 0}
MIXVR_RATES = {"digits": 0.1, "texts": 0.5}  # it takes no AdamW steps
Batch = tuple[Tensor, Tensor]


class Number:
    """The model of one number."""

    unit, units_per_batch = "samples", 16

    def __init__(self, sites: int) -> None:
        self._last = sites - 1

    def build(self) -> nn.Module:
        model = nn.Linear(1, 1, bias=False)
        nn.init.constant_(model.weight, 0.4)
        return model

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return nn.functional.mse_loss(model(torch.ones_like(batch)), batch)

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.full((16, 1), float(worker == self._last))

    def eval_batches(self) -> list[Tensor]:
        return [torch.zeros(16, 1)]


class Sources:
    """A classifier whose site i takes `counts[i][k]` examples of source k into each batch."""

    unit = "samples"

    def __init__(
        self, sources: Sequence[Batch], counts: Sequence[Sequence[int]], seed: int
    ) -> None:
        self._sources, self._counts, self._seed = sources, counts, seed
        self.units_per_batch = sum(counts[0])

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def train_batch(self, worker: int, step: int) -> Batch:
        generator = torch.Generator().manual_seed((10 * self._seed + worker) * 10**6 + step)
        inputs, targets = [], []
        for (x, y), count in zip(self._sources, self._counts[worker], strict=True):
            rows = torch.randint(len(y), (count,), generator=generator)
            inputs.append(x[rows])
            targets.append(y[rows])
        return torch.cat(inputs), torch.cat(targets)


class Digits(Sources):
    """Even and odd digits."""

    def __init__(self, seed: int) -> None:
        x, y = read_digits("train")
        super().__init__([(x[y % 2 == k], y[y % 2 == k]) for k in (0, 1)], [(16, 0), (0, 16)], seed)

    def build(self) -> nn.Module:
        return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def eval_batches(self) -> list[Batch]:
        return [read_digits("t10k")]

    def metrics(self, model: nn.Module, batch: Batch) -> dict[str, float]:
        hits, is_odd = (model(batch[0]).argmax(1) == batch[1]).float(), batch[1] % 2 == 1
        return {"even": float(hits[~is_odd].mean()), "odd": float(hits[is_odd].mean())}


class Texts(Sources):
    """The next character after three; evaluated on a sample of the second text."""

    def build(self) -> nn.Module:
        layers = nn.Linear(36, 48), nn.ReLU(), nn.Linear(48, 96)
        return nn.Sequential(nn.Embedding(96, 12), nn.Flatten(), *layers)

    def eval_batches(self) -> list[Batch]:
        x, y = self._sources[1]
        return [(x[::31], y[::31])]


@cache
def read_digits(part: str) -> Batch:
    """Return the images and labels of the shipped digits."""
    pixels, labels = (
        torch.tensor(list(gzip.decompress((DATA / f"digits/{part}-{name}-ubyte.gz").read_bytes())))
        for name in ("images-idx3", "labels-idx1")
    )
    return pixels[16:].view(-1, 64) / pixels[16:].max(), labels[8:]


@cache
def read_texts() -> list[Batch]:
    """Return the windows of the plays, and those of three of Python's modules."""
    plays = lzma.decompress((DATA / "shakespeare.txt.xz").read_bytes())
    source = "".join(inspect.getsource(module) for module in (argparse, inspect, tarfile)).encode()
    codes = [torch.tensor(list(b" ".join(text[:400_000].split()))) for text in (plays, source)]
    windows = [(each - 32).clamp(0, 95).unfold(0, 4, 1) for each in codes]
    return [(each[:, :3], each[:, 3]) for each in windows]


def simulate(
    name: str, task: Any, speeds: Sequence[float], train: dict[str, Any], *, steps: int, seed: int
) -> SimulationResult:
    """Run a method with its remedy for stragglers, if it has one."""
    method = gm.build_method(name, {"inner_steps": steps, **METHODS.get(name, {})})
    if method.ends_by_tokens:
        train = {**train, "tokens": train["rounds"] * steps * task.units_per_batch * sum(speeds)}
    return gm.simulate(
        method=method,
        task=task,
        training=gm.Training(workers=len(speeds), **train),
        timing=gm.Timing(step_time=1.0, speeds=tuple(speeds)),
        seed=seed,
        listener=NullListener(),
    )


def number(name: str, sites: int) -> None:
    """Print the shares that the slow site gets."""
    others, found = sites - 1, []
    train = {"rounds": 50, "learning_rate": 0.03, "batch_sizes": (*[16] * others, 4), **PLAIN_SGD}
    speeds = (*[1.0] * others, 0.25)
    for share in (None, 0.0, 0.01, 0.2, 0.5, 0.8, 0.99):
        weights = None if share is None else (*[(1 - share) / others] * others, share)
        train["data_weights"] = weights
        result = simulate(name, Number(sites), speeds, train, steps=8, seed=0)
        found.append(f"{share}: {float(result.averaged['weight']):.3f}")
    print(f"number, {name}, {sites} sites: {', '.join(found)}", flush=True)


def digits(name: str, seeds: int) -> None:
    """Print the accuracy on the fast and on the slow site's classes."""
    rate = MIXVR_RATES["digits"] if name == "local_mixvr" else 3e-3
    for weights in (None, "equal"):
        train = {"rounds": 20, "learning_rate": rate, "data_weights": weights}
        runs = [
            simulate(name, Digits(s), (1, 1 / 3), train, steps=30, seed=s) for s in range(seeds)
        ]
        found = [f"{run.summary['eval_even']:.0%} / {run.summary['eval_odd']:.0%}" for run in runs]
        print(f"digits, {name}, weights {weights}: {', '.join(found)}", flush=True)


@cache
def text_loss(
    name: str,
    counts: tuple[tuple[int, int], ...],
    seed: int,
    weights: tuple[int, int] | None = None,
) -> float:
    """Return the final loss on the second text."""
    rate = MIXVR_RATES["texts"] if name == "local_mixvr" else 0.02
    train = {"rounds": 15, "learning_rate": rate, "warmup_steps": 20, "data_weights": weights}
    task, speeds = Texts(read_texts(), counts, seed), (1, 0.25)[: len(counts)]
    return float(simulate(name, task, speeds, train, steps=30, seed=seed).summary["eval_loss"])


def texts(name: str, seeds: int) -> None:
    """Print the share of one machine's gain, for mixtures of 4:1 and 1:1."""
    alone = name if name == "local_mixvr" else "local_sgd"
    for weights, mixture in ((None, (64, 16)), ((4, 1), (64, 16)), ((1, 1), (40, 40))):
        found = []
        for seed in range(seeds):
            unseen, mixed = (text_loss(alone, (counts,), seed) for counts in ((64, 0), mixture))
            loss = text_loss(name, ((64, 0), (0, 64)), seed, weights)
            found.append(f"{(unseen - loss) / (unseen - mixed):.0%}")
        print(f"texts, {name}, weights {weights}: {', '.join(found)}", flush=True)


def main() -> None:
    """Print the chosen parts for the chosen methods."""
    parts = {"number": number, "digits": digits, "texts": texts}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--seeds", type=int, default=3, help="for digits and texts")
    parser.add_argument("--sites", type=int, default=2, help="for number")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for part in options.parts:
        for name in options.methods:
            parts[part](name, options.sites if part == "number" else options.seeds)


if __name__ == "__main__":
    main()
