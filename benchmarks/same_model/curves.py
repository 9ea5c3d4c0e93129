"""The README's picture: the final loss over time of one machine, and of DDP or Gossamer on four.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/curves.py

Stored runs are not repeated, and `--show` uses only those. Each point is a whole run with its own
schedule, on a part or a multiple of the task's epochs. All have one machine's best learning rate
for the task's own length. DDP has the program's batch, and Gossamer its default settings.
The speed-up is one machine's time, divided by the time to its loss. That time is interpolated
between two points, on a logarithmic axis.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure
from numpy.typing import NDArray
from results import RESULTS, SEEDS, Results
from runs import DDP, DEFAULT, Run

from gossamer.report.plots import COLOURS, INK, STYLE

ROOT = Path(__file__).parents[2]
TITLES = {"pythia_full_16": "fine-tuning", "transformer_64": "from scratch"}
SITES = 4
LINK = "C"
ALONE, GOSSAMER, PARALLEL = "one machine", "Gossamer, four sites", "DDP, four sites"
EPOCHS = {ALONE: (0.125, 0.25, 0.5, 1), GOSSAMER: (0.5, 1, 2), PARALLEL: (0.125, 0.25, 0.5, 1)}
HOURS, GIGABYTES, LOSS = range(3)

Curves = dict[str, NDArray[np.float64]]  # by run: [seeds, lengths, hours and gigabytes and loss]


def point(results: Results, run: Run) -> list[float]:
    """Return a run's hours, a site's gigabytes and the loss; NaN if the run is missing."""
    is_ddp = run.method == DDP
    score = results.score(replace(run, sites=1, case="job") if is_ddp else run)
    if score is None:
        return [np.nan] * 3
    if is_ddp:
        score["seconds"] = score["steps"] * run.ddp_step_s
        score["bytes"] = score["steps"] * run.ddp_step_bytes
    return [score["seconds"] / 3600, score["bytes"] / 1e9, score["loss"]]


def curves_of(results: Results, task: str, seeds: list[int]) -> Curves:
    """Return a task's curves, for the seeds that have all points."""
    runs = {
        ALONE: results.tuned(Run(task)),
        GOSSAMER: results.tuned(Run(task, SITES, DEFAULT, case=LINK)),
        PARALLEL: results.tuned(Run(task, SITES, case=LINK)),
    }
    curves = {
        name: np.array(
            [[point(results, replace(run, seed=s, epochs=e)) for e in EPOCHS[name]] for s in seeds]
        )
        for name, run in runs.items()
    }
    is_whole = ~np.isnan(np.concatenate(list(curves.values()), axis=1)).any(axis=(1, 2))
    return {name: points[is_whole] for name, points in curves.items()}


def costs_at(curve: NDArray[np.float64], loss: float) -> NDArray[np.float64] | None:
    """Return the hours and gigabytes until a curve first reaches a loss; None if it does not."""
    if not (reached := np.flatnonzero(curve[:, LOSS] <= loss)).size:
        return None
    before, after = curve[max(0, reached[0] - 1)], curve[reached[0]]
    share = (before[LOSS] - loss) / (before[LOSS] - after[LOSS]) if reached[0] else 0
    return before[:LOSS] ** (1 - share) * after[:LOSS] ** share


def print_table(by_task: dict[str, Curves]) -> None:
    columns = "loss at equal epochs | speed-up to one machine's loss | a site sends until then"
    print(f"| task | run | seeds | {columns} |\n|---|---|--:|--:|--:|--:|")
    for task, curves in by_task.items():
        hours, _, target = curves[ALONE].mean(axis=0)[-1]
        for name, points in curves.items():
            curve = points.mean(axis=0)
            cells = ["not reached", ""]
            if (costs := costs_at(curve, target)) is not None:
                cells = [f"{hours / costs[HOURS]:.2g}", f"{costs[GIGABYTES]:,.0f} GB"]
            loss = f"{curve[EPOCHS[name].index(1), LOSS]:.3f}"
            print("|", " | ".join([TITLES[task], name, str(len(points)), loss, *cells]), "|")


def draw(by_task: dict[str, Curves], path: Path) -> None:
    """Draw the mean and the range of the seeds, with a line at one machine's final loss."""
    with mpl.rc_context(STYLE | {"font.size": 11, "axes.grid": False}):
        figure = Figure(figsize=(7.6, 3.3), layout="constrained")
        for axes, (task, curves) in zip(figure.subplots(1, 2), by_task.items(), strict=True):
            for name, colour in {ALONE: INK, GOSSAMER: COLOURS[0], PARALLEL: COLOURS[1]}.items():
                hours, losses = curves[name][..., HOURS].mean(axis=0), curves[name][..., LOSS]
                axes.fill_between(
                    hours, losses.min(0), losses.max(0), color=colour, alpha=0.2, lw=0
                )
                axes.plot(hours, losses.mean(0), "o-", color=colour, lw=2, markersize=4, label=name)
            axes.axhline(curves[ALONE][:, -1, LOSS].mean(), color=INK, lw=0.8, linestyle=":")
            axes.set(title=TITLES[task], xscale="log", xlabel="simulated hours")
            axes.xaxis.set_major_formatter("{x:g}")
        figure.axes[0].set_ylabel("final held-out loss")
        lines = figure.axes[0].get_legend_handles_labels()
        figure.legend(
            *lines, loc="outside upper center", ncols=3, frameon=False, labelcolor="linecolor"
        )
        figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--show", action="store_true", help="draw the stored runs, and add none")
    parser.add_argument("--out", type=Path, default=ROOT / "docs" / "images" / "same_model.svg")
    options = parser.parse_args()
    results = Results(options.results, trains=not options.show)
    by_task = {task: curves_of(results, task, options.seeds) for task in TITLES}
    print_table(by_task)
    draw(by_task, options.out)


if __name__ == "__main__":
    main()
