"""The stored runs of the benchmark, to which missing ones are added.

A stored run is not repeated. Delete a task's lines when you change it, and those of the default
when you change its rules.
"""

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import lru_cache
from pathlib import Path

import torch
from runs import DDP, Run, Score, train_data_parallel
from simulated import simulate

from gossamer.comm.codec.kernels import LARGE_VALUES, load_kernels

RESULTS = Path(__file__).parents[1] / "results" / "same_model.jsonl"
SEEDS = (0, 1, 2)


@dataclass(frozen=True)
class Results:
    """The runs in a file; with `trains`, a missing run is trained and added."""

    path: Path = RESULTS
    trains: bool = False

    def score(self, run: Run) -> Score | None:
        """Return a run's score; None if it is missing, and not to be trained now."""
        wanted = asdict(run)
        stored = _scores_in(self.path.read_text() if self.path.exists() else "")
        if (key := frozenset(wanted.items())) in stored:
            return dict(stored[key])
        if not self.trains:
            return None
        score = _train(run)
        with self.path.open("a") as file:
            print(json.dumps({"run": wanted, "score": score}), file=file)
        return score

    def best_rate(self, task: str, seeds: Sequence[int] = SEEDS) -> float:
        """Return the best multiple of a task's learning rate, for the program alone.

        It is a power of two whose neighbours are both worse, in the mean over the seeds.
        """

        def loss(rate: float) -> float:
            scores = (self.score(Run(task, rate=rate, seed=seed)) or {} for seed in seeds)
            value = sum(score.get("loss", math.nan) for score in scores)
            return math.inf if math.isnan(value) else value

        rate = 1.0
        while (better := min(rate, rate / 2, rate * 2, key=loss)) != rate:
            rate = better
        return rate


@lru_cache(maxsize=1)
def _scores_in(text: str) -> dict[frozenset[tuple[str, object]], Score]:
    """Return a file's scores by the fields of their runs; of a repeated run, the first."""
    rows = map(json.loads, reversed(text.splitlines()))
    return {frozenset(row["run"].items()): row["score"] for row in rows}


def _train(run: Run) -> Score:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.backends.mkldnn.enabled = False  # it is slower for tensors of this size
    if run.method == DDP:
        return train_data_parallel(run)
    load_kernels(LARGE_VALUES)  # the same bits, sooner
    return simulate(run)
