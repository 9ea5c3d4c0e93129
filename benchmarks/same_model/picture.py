"""The README's picture: the time and the loss of one machine, and of four sites on slow links.

    python benchmarks/same_model/picture.py

It trains nothing, but draws the stored runs of `slow_links.py`. A task's figures are means over
the seeds that all of its runs have, and its title counts them.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from results import RESULTS, SEEDS, Results
from runs import DEFAULT, Run

from gossamer.report.plots import COLOURS, INK, STYLE

PICTURE = Path(__file__).parents[2] / "docs" / "images" / "same_model.svg"
TITLES = {
    "bert_w128": "fine-tuning BERT",
    "minilm_w384": "fine-tuning MiniLM",
    "scratch_w256": "from scratch, short",
    "long_w128": "from scratch, long",
}
BAR_COLOURS = (INK, COLOURS[0], COLOURS[1], INK)


class Bar(NamedTuple):
    """A run's mean time and final held-out loss."""

    minutes: float
    loss: float


def runs_of(results: Results, task: str) -> dict[str, Run]:
    """Return a task's runs by their labels."""
    alone = results.tuned(Run(task))
    sites = replace(alone, sites=4, method=DEFAULT)
    return {
        "one machine": alone,
        "four sites, 1 Gbit/s": replace(sites, case="C"),
        "four sites, 200 Mbit/s": replace(sites, case="F"),
        "one machine, ¼ of the steps": replace(alone, epochs=0.25),
    }


def common_seeds(results: Results, runs: list[Run]) -> list[int]:
    return [seed for seed in SEEDS if all(results.score(replace(run, seed=seed)) for run in runs)]


def bar_of(results: Results, run: Run, seeds: list[int]) -> Bar:
    scores = [results.score(replace(run, seed=seed)) for seed in seeds]
    if run.sites == 1:
        seconds = scores[0]["steps"] * run.job.step_s
    else:
        seconds = mean(score["seconds"] for score in scores)
    return Bar(seconds / 60, mean(score["loss"] for score in scores))


def draw_task(axes: Axes, results: Results, task: str) -> None:
    runs = runs_of(results, task)
    seeds = common_seeds(results, list(runs.values()))
    if not seeds:
        raise SystemExit(f"{results.path} lacks runs of {task}; add them with slow_links.py")
    bars = [bar_of(results, run, seeds) for run in runs.values()]
    minutes = [bar.minutes for bar in bars]
    drawn = axes.barh(list(runs), minutes, height=0.65, color=BAR_COLOURS)
    axes.bar_label(drawn, [f"{bar.minutes:.0f} min" for bar in bars], padding=4)
    width = 2 * max(minutes)  # with room for the texts
    for row, bar in enumerate(bars):
        axes.text(width, row, f"loss {bar.loss:.2f}", ha="right", va="center")
    counted = "1 seed" if len(seeds) == 1 else f"{len(seeds)} seeds"
    axes.set_title(f"{TITLES[task]} ({counted})", loc="left", size="medium", weight="bold")
    axes.set(xlim=(0, width), xticks=[])
    axes.yaxis.set_inverted(True)
    axes.tick_params(length=0)
    axes.spines["bottom"].set_visible(False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--out", type=Path, default=PICTURE)
    options = parser.parse_args()
    with mpl.rc_context(STYLE | {"font.size": 10, "axes.grid": False}):
        figure = Figure(figsize=(8.2, 2.9), layout="constrained")
        grid = figure.subplots(2, 2, sharey=True, gridspec_kw={"wspace": 0.1, "hspace": 0.12})
        for axes, task in zip(grid.flat, TITLES, strict=True):
            draw_task(axes, Results(options.results), task)
        figure.savefig(options.out, transparent=True, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
