"""What each task reaches without Gossamer: alone, alone for the sites' time, and with DDP.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/baselines.py [TASK ...]

`task_data.py` says what the folder holds. DDP is computed as one machine with all sites' batch.
Runs that the file of results holds are not repeated: delete a task's lines when you change it.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from statistics import mean

import torch

from tasks import TASKS, Task

RESULTS = Path(__file__).parents[1] / "results" / "same_model_baselines.jsonl"
SITES = (2, 4, 8)
SEEDS = (0, 1, 2)

Score = dict[str, float]


def cached(path: Path, run: dict[str, object], compute: Callable[[], Score]) -> Score:
    """Return a run's score from a file of results, to which it is added if it is new."""
    for line in path.read_text().splitlines() if path.exists() else ():
        row = json.loads(line)
        if row["run"] == run:
            return dict(row["score"])
    score = compute()
    with path.open("a") as file:
        print(json.dumps({"run": run, "score": score}), file=file)
    return score


def train(task: Task, seed: int, steps: int) -> Score:
    """Train on one machine, with a schedule that ends after `steps` steps."""
    model = task.model(seed)
    optimizer = task.optimizer(model)
    scheduler = task.scheduler(optimizer, steps)
    for rows in task.batches(seed)[:steps]:
        optimizer.zero_grad()
        task.loss(model, task.data().train[rows]).backward()
        optimizer.step()
        scheduler.step()
    return task.score(model)


def baseline(name: str, seed: int, *, rate: float = 1, batch: int = 1, cut: int = 1) -> Score:
    """Return the score with multiples of the task's rate and batch, in 1 / `cut` of the steps."""
    own = TASKS[name]
    task = replace(own, learning_rate=own.learning_rate * rate, batch_size=own.batch_size * batch)
    run = {"task": name, "seed": seed, "rate": rate, "batch": batch, "cut": cut}
    return cached(RESULTS, run, lambda: train(task, seed, task.steps // cut))


def best_rate(name: str, sites: int = 1) -> float:
    """Return the best multiple of the task's rate for DDP: a power of two, on the first seed."""

    def loss(rate: float) -> float:
        value = baseline(name, SEEDS[0], rate=rate, batch=sites)["loss"]
        return math.inf if math.isnan(value) else value

    # The search is long only for the most sites, whose runs are the cheapest.
    rate = 1.0 if sites >= SITES[-1] else best_rate(name, 2 * sites)
    while (better := min(rate, rate / 2, rate * 2, key=loss)) != rate:
        rate = better
    return rate


def baselines(name: str, sites: int, seed: int) -> dict[str, Score]:
    """Return the scores with which a run on `sites` sites is compared."""
    return {
        "alone": baseline(name, seed),
        "alone, same time": baseline(name, seed, cut=sites),
        "DDP": baseline(name, seed, batch=sites),
        "DDP, best rate": baseline(name, seed, batch=sites, rate=best_rate(name, sites)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("tasks", nargs="*", default=list(TASKS), help=", ".join(TASKS))
    names = parser.parse_args().tasks
    if unknown := [name for name in names if name not in TASKS]:
        parser.error(f"unknown tasks: {', '.join(unknown)}; choose from {', '.join(TASKS)}")
    torch.set_num_threads(1)
    for name in names:
        for sites in SITES:
            runs = [baselines(name, sites, seed) for seed in SEEDS]
            cells = [f"{row} {mean(run[row]['loss'] for run in runs):.3f}" for row in runs[0]]
            print(f"{name}, {sites} sites: {'; '.join(cells)} (x {best_rate(name, sites):g})")


if __name__ == "__main__":
    main()
