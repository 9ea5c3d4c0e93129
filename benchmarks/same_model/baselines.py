"""What each task reaches without Gossamer: alone, alone for the sites' time, and with DDP.

DDP is computed as one machine with all sites' batch.
Runs that the file of results holds are not repeated: delete a task's lines when you change it.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from pathlib import Path

from torch import nn

from tasks import TASKS, Task

RESULTS = Path(__file__).parents[1] / "results" / "same_model_baselines.jsonl"
SITES = (2, 4, 8)
SEEDS = (0, 1, 2)

Score = dict[str, float]


def stored(path: Path, run: dict[str, object]) -> Score | None:
    """Return a run's score from a file of results, if it is there."""
    rows = map(json.loads, path.read_text().splitlines() if path.exists() else ())
    return next((row["score"] for row in rows if row["run"] == run), None)


def cached(path: Path, run: dict[str, object], compute: Callable[[], Score]) -> Score:
    """Return a run's score from a file of results, to which it is added if it is new."""
    if score := stored(path, run):
        return score
    score = compute()
    with path.open("a") as file:
        print(json.dumps({"run": run, "score": score}), file=file)
    return score


def train_steps(task: Task, seed: int, steps: int) -> Iterator[nn.Module]:
    """Yield one machine's model after each step of a schedule that ends after `steps` steps."""
    model = task.model(seed)
    optimizer = task.optimizer(model)
    scheduler = task.scheduler(optimizer, steps)
    for rows in task.batches(seed)[:steps]:
        optimizer.zero_grad()
        task.loss(model, task.data().train[rows]).backward()
        optimizer.step()
        scheduler.step()
        yield model


def train(task: Task, seed: int, steps: int) -> Score:
    """Return the score of one machine's final model."""
    *_, model = train_steps(task, seed, steps)
    return task.score(model)


def baseline(name: str, seed: int, *, rate: float = 1, batch: int = 1, cut: int = 1) -> Score:
    """Return the score with multiples of the task's rate and batch, in 1 / `cut` of the steps."""
    task = TASKS[name].scaled(rate=rate, batch=batch)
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
