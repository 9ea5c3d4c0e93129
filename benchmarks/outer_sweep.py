"""The sweep of outer learning rates and momenta from which `outer = "auto"` was derived.

    python benchmarks/outer_sweep.py

Runs that results/outer_sweep.jsonl holds are not repeated; outer_settings.py prints the tables.
All workers of all settings are rows of one tensor, which is several times faster at this size than
a simulation of each. A test compares `diloco` here with `gm.simulate`.
"""

import argparse
import inspect
import itertools
import json
import lzma
import math
import tarfile
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional

from gossamer.tasks.text import shipped_text

RESULTS = Path(__file__).parent / "results" / "outer_sweep.jsonl"
GRID = [(1, 0), (1, 0.3), (0.8, 0.5), (1.1, 0.5), (0.7, 0.7), (1, 0.7), (0.8, 0.8), (0.7, 0.9)]
LONG_GRID = [(1, 0), (0.7, 0.7), (0.8, 0.8), (0.7, 0.9)]
TASKS = ("scratch", "fine-tuning")
INNER_RATES, WORKERS, ROUNDS = (2e-3, 6e-3), (1, 2, 4, 8), (5, 10, 30, 100)
INNER_STEPS, BATCH, LENGTH, WIDTH, VOCABULARY = 20, 8, 16, 32, 96


def new_weights() -> list[Tensor]:
    """Return the matrices of a transformer with one layer."""
    generator = torch.Generator().manual_seed(0)
    d = WIDTH
    shapes = [(VOCABULARY, d), (LENGTH, d), (d, 3 * d), (d, d), (d, 2 * d), (2 * d, d)]
    return [0.05 * torch.randn(shape, generator=generator) for shape in (*shapes, (d, VOCABULARY))]


def losses(weights: Sequence[Tensor], tokens: Tensor) -> Tensor:
    """Return the losses [N] of N stacked models, each on its part of `tokens` [N, B, T + 1]."""
    embedding, position, attention, mix, up, down, head = weights
    count = len(tokens)
    rows = tokens[..., :-1] + VOCABULARY * torch.arange(count).view(-1, 1, 1)
    x = (functional.embedding(rows, embedding.flatten(0, 1)) + position[:, None]).flatten(1, 2)
    q, k, v = (functional.layer_norm(x, [WIDTH]) @ attention).view(-1, LENGTH, 3, WIDTH).unbind(2)
    bias = torch.full((LENGTH, LENGTH), -math.inf).triu(1) + torch.arange(LENGTH)  # causal, ALiBi
    x = x + (torch.baddbmm(bias, q, k.mT, alpha=WIDTH**-0.5).softmax(-1) @ v).view_as(x) @ mix
    x = x + (functional.layer_norm(x, [WIDTH]) @ up).relu() @ down
    logits = (functional.layer_norm(x, [WIDTH]) @ head).flatten(0, 1)
    each = functional.cross_entropy(logits, tokens[..., 1:].flatten(), reduction="none")
    return each.view(count, -1).mean(1)


def diloco(
    start: Sequence[Tensor], batches: Tensor, inner_rate: float, grid: Sequence[tuple[float, float]]
) -> list[Tensor]:
    """Return the weights [settings, ...] after DiLoCo on `batches` [steps, workers, B, T + 1]."""
    steps, workers = batches.shape[:2]
    rate, momentum = torch.tensor(grid).T[..., None, None]
    anchors = [each.repeat(len(grid), 1, 1) for each in start]
    velocities = [torch.zeros_like(each) for each in anchors]
    weights = [each.repeat_interleave(workers, 0).requires_grad_() for each in anchors]
    optimizer = torch.optim.AdamW(weights, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
    for step, batch in enumerate(batches):
        cosine = 0.55 + 0.45 * math.cos(math.pi * step / steps)
        optimizer.param_groups[0]["lr"] = inner_rate * cosine
        optimizer.zero_grad()
        losses(weights, batch.repeat(len(grid), 1, 1)).sum().backward()
        optimizer.step()
        if (step + 1) % INNER_STEPS == 0:
            for anchor, velocity, each in zip(anchors, velocities, weights, strict=True):
                ends = each.detach().unflatten(0, (len(grid), workers))
                delta = anchor - ends.mean(1)
                velocity.mul_(momentum).add_(delta)
                anchor.sub_(rate * (delta + momentum * velocity))
                ends.copy_(anchor[:, None])
    return anchors


@cache
def sequences(task: str) -> tuple[Tensor, Tensor]:
    """Return training and held-out sequences: Shakespeare, or Python source for fine-tuning."""
    if task == "scratch":
        text = lzma.decompress(shipped_text().read_bytes())
    else:
        text = "".join(map(inspect.getsource, (argparse, inspect, tarfile))).encode()
    tokens = (torch.tensor(list(b" ".join(text.split()))) - 32).clamp(0, VOCABULARY - 1)
    rows = tokens.unfold(0, LENGTH + 1, LENGTH + 1)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[1024:], rows[:1024]


def batches_of(task: str, workers: int, rounds: int) -> Tensor:
    """Return the batches of a run, which are the same for all settings."""
    rows, generator = sequences(task)[0], torch.Generator().manual_seed(1000 * workers + rounds)
    shape = (rounds * INNER_STEPS, workers, BATCH)
    return rows[torch.randint(len(rows), shape, generator=generator)]


@cache
def start_of(task: str) -> list[Tensor]:
    """Return random weights, or for fine-tuning those that have learnt Shakespeare."""
    if task == "scratch":
        return new_weights()
    trained = diloco(new_weights(), batches_of("scratch", 2, 100), 4e-3, [(1.0, 0.5)])
    return [each[0] for each in trained]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    tasks = parser.parse_args().tasks
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    RESULTS.touch()
    done = [json.loads(line) for line in RESULTS.read_text().splitlines()]
    for task, rounds, workers, inner_rate in itertools.product(tasks, ROUNDS, WORKERS, INNER_RATES):
        run = {"task": task, "inner_rate": inner_rate, "workers": workers, "rounds": rounds}
        if any(run.items() <= row.items() for row in done):
            continue
        grid = GRID if rounds < 100 else LONG_GRID
        weights = diloco(start_of(task), batches_of(task, workers, rounds), inner_rate, grid)
        ends = losses(weights, sequences(task)[1].expand(len(grid), -1, -1)).tolist()
        found = [[*outer, round(loss, 4)] for outer, loss in zip(grid, ends, strict=True)]
        with RESULTS.open("a") as file:
            print(json.dumps({**run, "losses": found}), file=file)


if __name__ == "__main__":
    main()
