"""Tunes the rows of `gossamer demo`, and runs the best try of each with three other seeds.

    python benchmarks/demo.py runs/demo-tuning --jobs 2

Every row has three tries, with seed 100; the one with the lowest final eval loss is repeated with
the seeds 0, 1 and 2. That is six times the work of the demo. The same command continues a stopped
one. FOLDER/tries and FOLDER/seeds are comparisons, which `gossamer report` shows.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossamer.commands.compare import run_comparison
from gossamer.experiments.demo import demo_runs
from gossamer.recipe.loading import Recipe, load_recipe, shipped_recipes
from gossamer.report.comparison import ALONE, ComparedRun, Comparison, is_comparison

TUNING_SEED = 100
SEEDS = (0, 1, 2)
# The learning rate, the outer learning rate and the outer momentum.
TRIES: dict[str, list[tuple[float, ...]]] = {
    ALONE: [(3e-3,), (6e-3,), (1e-2,)],
    "diloco": [(4e-3, 0.7, 0.9), (5e-3, 0.9, 0.8), (8e-3, 0.8, 0.8)],
    "GlobalM1LocalM2": [(4e-3, 0.7, 0.9), (5e-3, 0.9, 0.8), (8e-3, 0.8, 0.8)],
    "gasloc": [(4e-3, 0.7, 0.9), (5e-3, 0.9, 0.8), (8e-3, 0.8, 0.8)],
    "decoupled_diloco": [(4e-3, 0.7, 0.9), (5e-3, 0.9, 0.8), (8e-3, 0.8, 0.8)],
}
KEPT = ("label", "seed", "eval_loss", "time_s", "utilization", "time_to_target_s", "speedup")


def finished(path: Path, base: Recipe, runs: Sequence[ComparedRun], jobs: int) -> list[Any]:
    """Run a comparison, or what is left of it, and return its rows."""
    is_begun = is_comparison(path)
    comparison = Comparison.reopen(path) if is_begun else Comparison.create(path, base, runs)
    run_comparison(comparison, jobs=jobs, json=False)
    return [
        {key: row.get(key) for key in (*KEPT, "failure")} | {"changes": run.changes}
        for run, row in zip(comparison.entries, comparison.rows(), strict=True)
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument("--results", type=Path, default=Path("benchmarks/results/demo.jsonl"))
    options = parser.parse_args()
    base = load_recipe(shipped_recipes()["demo"], options.set)
    tries = [
        replace(run, label=f"{label} try {n}", folder=f"{label}-{n}", seed=TUNING_SEED)
        for label, points in TRIES.items()
        for n, point in enumerate(points, 1)
        for run in demo_runs(base, options.set, {label: point})
    ]
    tried = finished(options.folder / "tries", base, tries, options.jobs)
    losses = {row["label"]: math.inf if row["failure"] else row["eval_loss"] for row in tried}
    best = {
        label: min((losses[f"{label} try {n}"], point) for n, point in enumerate(points, 1))[1]
        for label, points in TRIES.items()
    }
    runs = [
        replace(run, folder=f"{run.folder}-seed-{seed}", seed=seed)
        for run in demo_runs(base, options.set, best)
        for seed in SEEDS
    ]
    rows = [*tried, *finished(options.folder / "seeds", base, runs, options.jobs)]
    options.results.write_text("".join(json.dumps(row) + "\n" for row in rows))
    print(f"RATES of gossamer.experiments.demo: {best}")


if __name__ == "__main__":
    main()
