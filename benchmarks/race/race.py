"""A race between real processes: four sites in network namespaces, with TLS, rates and delay.

    python benchmarks/race/race.py runs/race

It needs root. Each site runs a user's loop around a small Llama, with paced steps. The target is
the final loss of one site that runs the same loop alone. Runs that `--results` has are not
repeated, so the same command continues a stopped race, or only prints its table. The condition
"convex" is Local MixVR's: see convex.py.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from itertools import islice, pairwise, product
from pathlib import Path
from statistics import mean
from typing import Any

import convex
import llama
import real_runs
import torch
from conditions import CONDITIONS, INNER_STEPS, METHODS, STEP_S, Entry, predicted_goodput

from gossamer.report.statistics import SeedMean
from gossamer.testing.namespaces import missing

RATES = (0.0009, 0.0013, 0.002, 0.003, 0.0045)
TUNING_SEED = 9
Row = dict[str, Any]


class Race:
    """The runs of one length, and the file that keeps their results."""

    def __init__(self, folder: Path, results: Path, rounds: int) -> None:
        self.folder, self.results, self.rounds = folder, results, rounds
        lines = results.read_text().splitlines() if results.exists() else []
        self.rows: list[Row] = [json.loads(line) for line in lines]
        self.learning_rate = min(RATES, key=lambda rate: self.alone(TUNING_SEED, rate))

    def find(self, key: Row) -> Row:
        """Return the stored row with these values; an empty one if there is none."""
        return next((row for row in self.rows if key.items() <= row.items()), {})

    def add(self, row: Row) -> None:
        self.rows.append(row)
        with self.results.open("a") as file:
            print(json.dumps(row), file=file)

    def alone(self, seed: int, rate: float) -> float:
        """Return the final loss of one site. It waits for nothing, so its steps need no pacing."""
        key = {"method": "alone", "seed": seed, "rounds": self.rounds, "learning_rate": rate}
        if not self.find(key):
            num_steps = self.rounds * INNER_STEPS
            training = llama.Training(llama.make_model(seed), rate, num_steps)
            for batch in islice(llama.batches(seed), num_steps):
                training.step(batch)
            self.add(key | {"loss": round(llama.held_out_loss(training.model), 4)})
        return self.find(key)["loss"]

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
            self.add(row | real_runs.figures(entry, folder))
            print(f"done: {folder}", file=sys.stderr)


def time_to(target: float, curve: list[tuple[float, float]]) -> str:
    """Return the seconds after which a curve first falls to a loss, interpolated."""
    for (before_s, before), (after_s, after) in pairwise(curve):
        if after <= target:
            return f"{after_s - (after_s - before_s) * (target - after) / (before - after):.0f}"
    return "never"


def interval(values: list[float]) -> str:
    found = SeedMean.of(values)
    return f"{found.mean:.3f}" + (f" ± {found.half:.3f}" if len(values) > 1 else "")


def show(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def race_on_text(options: argparse.Namespace, conditions: list[str]) -> None:
    """Run the methods in each condition, and print a row for each."""
    race = Race(options.folder, options.results or options.folder / "race.jsonl", options.rounds)
    targets = [race.alone(seed, race.learning_rate) for seed in options.seeds]
    for method in options.methods:
        runs = product(conditions, options.seeds)
        race.measure([Entry(c, method, seed, options.rounds) for c, seed in runs], options.together)
    print(f"All have the learning rate that is best for one site, {race.learning_rate:g}.\n")
    headings = ["condition", "method", "goodput", "predicted", "seconds to the target, by seed"]
    show(*headings, "seconds in all", "final loss")
    show(*["---"] * 7)
    alone_s = f"{options.rounds * INNER_STEPS * STEP_S:.0f}"
    show("", "one site alone", "100%", "", alone_s, alone_s, interval(targets))
    for condition, method in product(conditions, options.methods):
        entries = [Entry(condition, method, seed, options.rounds) for seed in options.seeds]
        rows = [race.find(asdict(entry)) for entry in entries]
        curves = [row["curve"] for row in rows]
        show(
            condition,
            f"`{method}`",
            *(f"{mean(row[key] for row in rows):.0%}" for key in ("goodput", "predicted")),
            ", ".join(map(time_to, targets, curves)),
            f"{mean(curve[-1][0] for curve in curves):.0f}",
            interval([curve[-1][1] for curve in curves]),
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
    parser.add_argument("--rounds", type=int, default=15)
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
