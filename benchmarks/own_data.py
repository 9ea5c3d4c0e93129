"""The share that a site's own data gets, with and without `train.data_weights`. Simulated.

    python benchmarks/own_data.py --methods gasloc-auto diloco --parts number digits texts

number  A model of one number, which the last site's data pulls to 1 and the others' to 0, so it
        ends at that site's share. The site has a quarter of the speed and of the batch.
digits  The odd digits are at a site with a third of the speed: accuracy on each site's classes.
texts   Python source is at a site with a quarter of the speed, plays at the other. Printed is the
        gain on the source over a model that has read only plays, as a share of the gain of one
        machine that reads the same mixture.
"""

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
INNER_STEPS = 30  # as the default has; all methods' runs are counted in such rounds
SHARES = (None, 0.0, 0.01, 0.2, 0.5, 0.8, 0.99)
METHODS: dict[str, dict[str, Any]] = {
    "recommended": {},
    "diloco": {"inner_steps": INNER_STEPS, "outer": "auto"},
    "factored_gossip-auto": {"inner_steps": INNER_STEPS},
    "gasloc-auto": {"inner_steps": INNER_STEPS, "local_steps": "by_speed"},
    "local_mixvr": {"inner_steps": INNER_STEPS},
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
    name: str, task: Any, speeds: Sequence[float], train: dict[str, Any], *, seed: int
) -> SimulationResult:
    """Run a method with its remedy for stragglers, if it has one."""
    method = gm.build_method(name, METHODS.get(name, {"inner_steps": INNER_STEPS}))
    if method.ends_by_tokens:
        steps = train["rounds"] * INNER_STEPS
        train = {**train, "tokens": steps * task.units_per_batch * sum(speeds)}
    return gm.simulate(
        method=method,
        task=task,
        training=gm.Training(workers=len(speeds), **train),
        timing=gm.Timing(step_time=1.0, speeds=tuple(speeds)),
        seed=seed,
        listener=NullListener(),
    )


def percent_range(values: Sequence[float]) -> str:
    """Return the lowest and the highest of some shares, in percent."""
    ends = (f"{100 * min(values):.0f}", f"{100 * max(values):.0f}")
    return "-".join(dict.fromkeys(ends))


def number(name: str, sites: int) -> list[str]:
    """Return the share that the slow site gets, for each of `SHARES`."""
    others, found = sites - 1, []
    train = {"rounds": 50, "learning_rate": 0.008, "batch_sizes": (*[16] * others, 4), **PLAIN_SGD}
    speeds = (*[1.0] * others, 0.25)
    for share in SHARES:
        weights = None if share is None else (*[(1 - share) / others] * others, share)
        train["data_weights"] = weights
        result = simulate(name, Number(sites), speeds, train, seed=0)
        found.append(f"{float(result.averaged['weight']):.3f}")
    return found


def digits(name: str, seeds: int) -> list[str]:
    """Return the accuracy on the fast and on the slow site's classes, without and with weights."""
    rate = MIXVR_RATES["digits"] if name == "local_mixvr" else 3e-3
    found = []
    for weights in (None, "equal"):
        train = {"rounds": 20, "learning_rate": rate, "data_weights": weights}
        runs = [simulate(name, Digits(s), (1, 1 / 3), train, seed=s) for s in range(seeds)]
        fast = percent_range([run.summary["eval_even"] for run in runs])
        slow = percent_range([run.summary["eval_odd"] for run in runs])
        found.append(f"{fast} / {slow}")
    return found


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
    return float(simulate(name, task, speeds, train, seed=seed).summary["eval_loss"])


def texts(name: str, seeds: int) -> list[str]:
    """Return the share of one machine's gain: without weights, and for mixtures of 4:1 and 1:1."""
    alone = name if name == "local_mixvr" else "local_sgd"
    found = []
    for weights, mixture in ((None, (64, 16)), ((4, 1), (64, 16)), ((1, 1), (40, 40))):
        shares = []
        for seed in range(seeds):
            unseen, mixed = (text_loss(alone, (counts,), seed) for counts in ((64, 0), mixture))
            loss = text_loss(name, ((64, 0), (0, 64)), seed, weights)
            shares.append((unseen - loss) / (unseen - mixed))
        found.append(percent_range(shares))
    return found


def show(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    """Print a table for each chosen part, with a row for each chosen method."""
    parts = {"number": number, "digits": digits, "texts": texts}
    headings = {
        "number": ("stated share", "unset", *(f"{share:g}" for share in SHARES[1:])),
        "digits": ("method", "digits, unset", "digits, equal"),
        "texts": ("method", "text, unset", "text, 4:1", "text, equal"),
    }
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
        show(*headings[part])
        show(*["---"] * len(headings[part]))
        count = options.sites if part == "number" else options.seeds
        for name in options.methods:
            show(f"`{name}`", *parts[part](name, count))
        print()


if __name__ == "__main__":
    main()
