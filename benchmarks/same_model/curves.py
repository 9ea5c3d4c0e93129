"""The README's picture: held-out loss over time of one program alone, with DDP and on four sites.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/curves.py

Runs that the file of results holds are not repeated; if it holds all, no data is needed.

One machine and DDP each have their best learning rate; Gossamer gets one machine's, and its
default settings. None of its rules was tuned on this task. Training is real, and time is counted
in steps. The sites have the simulator's clock; their mean model is evaluated after each round.
DDP's time is a lower bound: a ring all-reduce in bf16, without latency, that hides all computation.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import matplotlib as mpl
import numpy as np
import torch
from baselines import SEEDS, best_rate, train_steps
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter
from numpy.typing import NDArray
from simulated import LINKS, Cell, run_sites

from gossamer.report.plots import COLOURS, INK, STYLE
from tasks import TASKS

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "benchmarks" / "results" / "same_model_curves.jsonl"
TASK = "minilm_full"
SITES = 4
EVALUATIONS = 10
BF16_BYTES = 2
ALONE, SHORT = "one machine", "one machine, a quarter of the steps"
DDP, DEFAULT = "DDP, four sites", "Gossamer, four sites"

Curve = list[tuple[float, float]]  # time in steps, held-out loss
Curves = dict[str, NDArray[np.float64]]  # by run: [seeds, evaluations, time and loss]


def data_parallel(seed: int, *, sites: int = 1, cut: int = 1) -> Curve:
    """Return the curve of DDP, or of the program alone, in 1 / `cut` of the steps."""
    task = TASKS[TASK].scaled(rate=best_rate(TASK, sites), batch=sites)
    steps = task.steps // cut
    step_time = max(1, 2 * (sites - 1) / sites * BF16_BYTES * LINKS["good"])
    return [
        (step * step_time, task.score(model)["loss"])
        for step, model in enumerate(train_steps(task, seed, steps), start=1)
        if step % (steps // EVALUATIONS) == 0
    ]


def default(seed: int) -> Curve:
    """Return the curve of the default method; its last point includes the wait for the end."""
    cell = Cell(TASK, SITES, seed, link="good", rate=best_rate(TASK))
    result = run_sites(cell, measure_every=1)
    *before, last = (row for row in result.history if row["kind"] == "measure" and row["round"])
    rows = [*before, last | {"time_s": result.summary["time_s"]}]
    return [(round(row["time_s"], 1), round(row["eval_loss"], 4)) for row in rows]


RUNS: dict[str, Callable[[int], Curve]] = {
    ALONE: data_parallel,
    DEFAULT: default,
    DDP: partial(data_parallel, sites=SITES),
    SHORT: partial(data_parallel, cut=SITES),
}


def load_or_train(path: Path, run: str, seed: int) -> Curve:
    """Return a run's curve from a file of results, to which it is added if it is new."""
    for row in map(json.loads, path.read_text().splitlines() if path.exists() else ()):
        if (row["run"], row["seed"]) == (run, seed):
            return list(row["curve"])
    task = TASKS[TASK]
    curve = [(0, task.score(task.model(seed))["loss"]), *RUNS[run](seed)]
    with path.open("a") as file:
        print(json.dumps({"run": run, "seed": seed, "curve": curve}), file=file)
    return curve


def print_table(curves: Curves) -> None:
    print("| run | time | final held-out loss: mean (range) |\n|---|--:|--:|")
    for run, points in curves.items():
        times, losses = points[:, -1].T
        share = 100 * times.mean() / curves[ALONE][0, -1, 0]
        spread = f"{losses.min():.2f} to {losses.max():.2f}"
        print(f"| {run} | {share:.0f} % | {losses.mean():.2f} ({spread}) |")


def draw(curves: Curves, path: Path) -> None:
    """Draw the mean and the range of the seeds."""
    with mpl.rc_context(STYLE | {"font.size": 11, "axes.grid": False}):
        figure = Figure(figsize=(7.2, 2.7), layout="constrained")
        axes = figure.subplots()
        for run, colour in {ALONE: INK, SHORT: INK, DDP: COLOURS[1], DEFAULT: COLOURS[0]}.items():
            times = curves[run][..., 0].mean(axis=0) / curves[ALONE][0, -1, 0]
            losses = curves[run][..., 1]
            mean = losses.mean(axis=0)
            axes.fill_between(times, losses.min(0), losses.max(0), color=colour, alpha=0.2, lw=0)
            label = f"{run}: {mean[-1]:.2f}"
            style = "o:" if run == SHORT else "o-"
            axes.plot(times, mean, style, color=colour, linewidth=2, markersize=3, label=label)
        axes.legend(frameon=False, labelcolor="linecolor")
        axes.set(xlabel="simulated time, relative to one machine", ylabel="held-out loss")
        axes.set_xlim(left=0)
        axes.xaxis.set_major_formatter(PercentFormatter(1))
        figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--out", type=Path, default=ROOT / "docs" / "images" / "same_model.svg")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.backends.mkldnn.enabled = False  # as in `table.py`
    curves = {
        run: np.array([load_or_train(options.results, run, seed) for seed in SEEDS]) for run in RUNS
    }
    print_table(curves)
    draw(curves, options.out)


if __name__ == "__main__":
    main()
