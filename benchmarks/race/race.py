"""A race between real processes: four sites in network namespaces, with TLS, rates and delay.

    python benchmarks/race/race.py runs/race

It needs root. The sites divide one epoch of a user's loop around a small Llama, with paced steps.
A run's speed-up is over one site alone that trains just long enough to end with the same loss. Runs
that `--results` has are not repeated, so the same command continues a stopped race, or only prints
its table. The condition "convex" is Local MixVR's: see convex.py.
"""

from __future__ import annotations

import argparse
import json
import math
import signal
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from itertools import pairwise, product
from pathlib import Path
from statistics import mean
from typing import Any

import convex
import llama
import real_runs
import torch
from conditions import CONDITIONS, METHODS, STEP_S, Entry, predicted_goodput

from gossamer.report.statistics import SeedMean
from gossamer.testing.namespaces import missing

RATES = (0.0013, 0.002, 0.003, 0.0045, 0.0068, 0.01)
LENGTHS = (0.125, 0.25, 0.5, 0.75, 1.0, 1.5)  # of the runs of one site alone, in epochs
TUNING_SEED = 9
Row = dict[str, Any]


class Race:
    """The runs of one length, and the file that keeps their results."""

    def __init__(self, folder: Path, results: Path, steps: int) -> None:
        self.folder = folder
        self.results = results
        self.steps = steps
        lines = results.read_text().splitlines() if results.exists() else []
        self.rows: list[Row] = [json.loads(line) for line in lines]
        self.learning_rate = self._best_rate(steps)

    def find(self, key: Row) -> Row:
        """Return the stored row with these values; an empty one if there is none."""
        return next((row for row in self.rows if key.items() <= row.items()), {})

    def add(self, row: Row) -> None:
        self.rows.append(row)
        with self.results.open("a") as file:
            print(json.dumps(row), file=file)

    def alone(self, seed: int, epochs: float) -> tuple[float, float]:
        """Return the seconds and the final loss of one site, at the best rate for this length."""
        steps = round(epochs * self.steps)
        time_s = steps * llama.ACCUMULATE * STEP_S
        return time_s, self._loss_alone(seed, self._best_rate(steps), steps)

    def _best_rate(self, steps: int) -> float:
        return min(RATES, key=lambda rate: self._loss_alone(TUNING_SEED, rate, steps))

    def _loss_alone(self, seed: int, rate: float, steps: int) -> float:
        """Return the final loss of one site. It waits for nothing, so its steps need no pacing."""
        key = {"method": "alone", "seed": seed, "steps": steps, "learning_rate": rate}
        if not self.find(key):
            model = llama.trained_alone(seed, rate, steps)
            self.add(key | {"loss": round(llama.held_out_loss(model), 4)})
        return self.find(key)["loss"]

    def speed_up(self, row: Row) -> float:
        """Return the time of one site alone for a run's final loss, divided by the run's."""
        runs = (self.alone(row["seed"], epochs) for epochs in LENGTHS)
        return time_to(row["loss"], runs) / row["time_s"]

    def measure(self, entries: list[Entry], together: int) -> None:
        """Run the entries that are missing, in batches whose processes all start at one time."""
        new = [entry for entry in entries if not self.find(asdict(entry))]
        if new and (reason := missing()):
            sys.exit(f"the race {reason}")
        for first in range(0, len(new), together):
            self._run_at_once(new[first : first + together])

    def _run_at_once(self, new: list[Entry]) -> None:
        folders = [self.folder / f"{one.condition}-{one.method}-{one.seed}" for one in new]
        with ThreadPoolExecutor(len(new)) as pool:
            restarts = list(pool.map(real_runs.run, new, [self.learning_rate] * len(new), folders))
        for entry, folder, restarts_s in zip(new, folders, restarts, strict=True):
            predicted = round(predicted_goodput(entry, restarts_s), 3)
            row = asdict(entry) | {"predicted": predicted, "restarts_s": restarts_s}
            self.add(row | real_runs.figures(folder))
            print(f"done: {folder}", file=sys.stderr)


def time_to(target: float, runs: Iterable[tuple[float, float]]) -> float:
    """Return the seconds for a loss, between those of longer and longer runs; NaN outside them.

    The loss falls about linearly in the logarithm of the time.
    """
    for (before_s, before), (after_s, after) in pairwise(runs):
        if after <= target < before:
            share = (before - target) / (before - after)
            return before_s * (after_s / before_s) ** share
    return math.nan


def interval(values: list[float]) -> str:
    found = SeedMean.of(values)
    return f"{found.mean:.3f}" + (f" ± {found.half:.3f}" if len(values) > 1 else "")


def show(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def race_on_text(options: argparse.Namespace, conditions: list[str]) -> None:
    """Run the methods in each condition, and print a row for each."""
    race = Race(options.folder, options.results or options.folder / "race.jsonl", options.steps)
    for method in options.methods:
        runs = product(conditions, options.seeds)
        race.measure([Entry(c, method, seed, options.steps) for c, seed in runs], options.together)
    print(f"All have the learning rate that is best for one site, {race.learning_rate:g}.\n")
    show("condition", "method", "goodput", "simulated", "seconds", "final loss", "speed-up")
    show(*["---"] * 7)
    for name, epochs in [("one site alone", 1.0), ("the same, a quarter of the data", 0.25)]:
        times_s, losses = zip(*(race.alone(seed, epochs) for seed in options.seeds), strict=True)
        show("", name, "", "", f"{mean(times_s):.0f}", interval(list(losses)), "1")
    for condition, method in product(conditions, options.methods):
        entries = [Entry(condition, method, seed, options.steps) for seed in options.seeds]
        rows = [race.find(asdict(entry)) for entry in entries]
        show(
            condition,
            f"`{method}`",
            *(f"{mean(row[key] for row in rows):.0%}" for key in ("goodput", "predicted")),
            f"{mean(row['time_s'] for row in rows):.0f}",
            interval([row["loss"] for row in rows]),
            ", ".join(f"{race.speed_up(row):.1f}" for row in rows),
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    conditions = [*CONDITIONS, "convex"]
    parser.add_argument("folder", type=Path)
    parser.add_argument("--results", type=Path, help="default: race.jsonl in the folder")
    parser.add_argument("--conditions", nargs="+", choices=conditions, default=conditions)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--steps", type=int, default=360, help="optimizer steps in the epoch")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--together", type=int, default=1, help="runs of a method at one time")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that namespaces are removed
    torch.set_num_threads(1)
    options.folder.mkdir(parents=True, exist_ok=True)
    if on_text := [name for name in options.conditions if name != "convex"]:
        race_on_text(options, on_text)
    if "convex" in options.conditions:
        print(f"\n{convex.table(options.folder / 'convex')}")


if __name__ == "__main__":
    main()
