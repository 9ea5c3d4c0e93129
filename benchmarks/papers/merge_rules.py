"""What one norm of Radial-Directional Averaging spans: a tensor, a row of it, or none at all.

    python benchmarks/papers/merge_rules.py --out merge_rules.jsonl

Decoupled DiLoCo on the shipped text with 8 and 16 learners, which see equal numbers of tokens in
all. Each rule has the same tries of its outer learning rate, on one seed; the best is repeated on
fresh seeds. The table, printed anew with each of these, has their mean, its 95 % interval, and that
of the difference to plain averaging, seed by seed. Results are appended one by one, and those that
are in the file are not done again.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
from pathlib import Path
from typing import Any

import torch

from gossamer.errors import GossamerError
from gossamer.measure.settings import Measure
from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.tasks.models.llama import LlamaShape
from gossamer.tasks.text import TextTask
from gossamer.training.settings import Training

MODEL = LlamaShape(dim=32, num_layers=1, num_heads=1, num_kv_heads=1, ffn_dim=64, max_length=64)
RULES: dict[str, dict[str, Any]] = {
    "average": {"merge": "average"},
    "tensor": {"merge": "rda", "merge_norm": "tensor"},
    "row": {"merge": "rda", "merge_norm": "row"},
}
WORKERS = (8, 16)
STEPS_OF_ALL = 8 * 240
RATES = (0.18, 0.25, 0.35, 0.5, 0.7)  # outer
TUNING_SEED, SEEDS = 100, (0, 1, 2, 3, 4)
# Student's t at 97.5 %, by degrees of freedom.
T = {1: 12.71, 2: 4.30, 3: 3.18, 4: 2.78}

Cell = tuple[str, int]  # rule, workers
Run = tuple[str, int, float, int]  # rule, workers, outer learning rate, seed


def loss_of(run: Run) -> float:
    """Train once; the loss on held-out text of the learners' mean. A run that diverges has 99."""
    rule, workers, rate, seed = run
    inner_steps = 12
    try:
        result = simulate(
            method=DecoupledDiLoCo(
                inner_steps=inner_steps, outer_learning_rate=rate, outer_momentum=0.5, **RULES[rule]
            ),
            task=TextTask(model=MODEL, batch_size=4, sequence_length=32, eval_sequences=256),
            workers=workers,
            rounds=STEPS_OF_ALL // workers // inner_steps,
            training=Training(learning_rate=1e-2, warmup_steps=inner_steps),
            network=Network(bandwidth="10Gbit/s", latency="1ms"),
            timing=Timing(step_time=1.0),
            measure=Measure(every=0),
            seed=seed,
        )
    except GossamerError:
        return 99.0
    return float(result.summary["eval_loss"])


class Results:
    """Losses by run, in a file of JSON lines."""

    def __init__(self, path: Path) -> None:
        self._path, self.losses = path, dict[Run, float]()
        for line in path.read_text().splitlines() if path.exists() else ():
            rule, workers, rate, seed, loss = json.loads(line)
            self.losses[rule, workers, rate, seed] = loss

    def loss(self, run: Run) -> float:
        """Return a run's loss; it is done now where it was not."""
        if run not in self.losses:
            self.losses[run] = loss_of(run)
            with self._path.open("a", encoding="utf-8") as file:
                file.write(json.dumps([*run, self.losses[run]]) + "\n")
        return self.losses[run]


def interval(values: list[float]) -> str:
    """Mean and half the width of its 95 % interval."""
    half = T[len(values) - 1] * statistics.stdev(values) / math.sqrt(len(values))
    return f"{statistics.mean(values):+.4f} +- {half:.4f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--out", type=Path, default=Path("merge_rules.jsonl"))
    results = Results(parser.parse_args().out)
    torch.set_num_threads(1)
    best = {
        (rule, workers): min(
            RATES, key=lambda rate: results.loss((rule, workers, rate, TUNING_SEED))
        )
        for workers in WORKERS
        for rule in RULES
    }
    for count in range(1, len(SEEDS) + 1):
        losses = {
            cell: [results.loss((*cell, rate, seed)) for seed in SEEDS[:count]]
            for cell, rate in best.items()
        }
        if count > 1:
            table(best, losses)


def table(best: dict[Cell, float], losses: dict[Cell, list[float]]) -> None:
    """Print each rule's losses, and how they differ from plain averaging."""
    for (rule, workers), own in losses.items():
        plain = losses["average", workers]
        line = f"M = {workers:2}  {rule:8} outer rate {best[rule, workers]:<4g}  {interval(own)}"
        if rule != "average":
            differences = [a - b for a, b in zip(own, plain, strict=True)]
            line += f"  against averaging {interval(differences)}"
        print(line)
    print(flush=True)


if __name__ == "__main__":
    main()
