"""The factor on the epochs for one machine's loss: its fit, and the plan beside true runs.

    python benchmarks/same_model/epochs.py fit
    python benchmarks/same_model/epochs.py sweep
    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/epochs.py held-out

`fit` prints the constants of `gossamer.runtime.performance.epoch_factor`, and `sweep` the plan for
each run of the fit; neither trains. `held-out` trains ten jobs on other tasks, unless they are
stored.

A true factor is *searched* with longer runs. Where these are missing it is *inferred*, and marked
with ~: it is the factor by which one machine could shorten its run and still have the sites' loss.

The sites' CPUs merge, in runs and plans alike, as they did in the stored runs. The factor depends
on the merges' interval and size, whatever has set these.
"""

import argparse
import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import geometric_mean
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
from results import RESULTS, SEEDS, Results
from runs import DEFAULT, MEGABITS, Run
from sweep import LINKS, SITES, link_of, on_link
from table import print_head, print_row
from time_to_loss import time_to_loss

from gossamer.core.units import Range, format_factors
from gossamer.decoupled import costs
from gossamer.lab.plan.by_steps import SameLoss, ShortPlan, question_by_steps, short_plan
from gossamer.runtime.performance.epoch_factor import Extent, Fit, Kind, MergePattern
from tasks import QUICK, TASKS, VOCABULARY, WIDE

FITTED_TASKS = (*WIDE, *QUICK, *VOCABULARY, "pythia_lora_16")
HELD_OUT = (  # task, sites and Mbit/s; chosen before the fit
    ("pythia_full_16", 2, 200),
    ("pythia_full_16", 4, 300),
    ("pythia_full_16", 4, 1000),
    ("pythia_full_16", 8, 2000),
    ("transformer_64", 2, 500),
    ("transformer_64", 4, 1000),
    ("transformer_64", 8, 5000),
    ("transformer_deep_32", 2, 2000),
    ("transformer_deep_32", 4, 500),
    ("transformer_deep_32", 4, 5000),
)
_FIRST_GUESS = Fit(0.2, 0.4, 1, 1, 0.2)


class Cell(NamedTuple):
    """A run with its plan, and the true factor and time for one machine's loss."""

    run: Run
    plan: ShortPlan
    factor: float
    seconds: float | None  # None if the factor is inferred

    @property
    def planned(self) -> SameLoss:
        return self.plan.same_loss[0]

    @property
    def steps(self) -> int:
        return round(self.plan.run.merge_pattern.steps)

    @property
    def inputs(self) -> tuple[MergePattern, Kind]:
        return self.plan.run.merge_pattern, self.planned.kind

    def lies_in(self, factors: Range | None) -> bool:
        """Return whether a range has the true factor; no plan advises fewer epochs."""
        return factors is not None and factors.low <= max(1, self.factor) <= factors.high


def plan_of(run: Run, steps: int) -> ShortPlan:
    """Return what `gossamer plan` answers for a run's job."""
    job = run.job
    values = {
        "parameters": "8B",
        "lora": job.lora,
        "fine_tuning": TASKS[run.task].is_fine_tuning,
        "network": f"{job.bits_per_s:.0f}bit/s,latency=20ms",
    }
    hosts = [f"gpu{index}" for index in range(run.sites)]
    return short_plan(
        question_by_steps(values, steps=steps, step_s=job.step_s, hosts=hosts, gpus=job.ranks)
    )


def alone(run: Run, epochs: float = 1) -> Run:
    return Run(run.task, rate=run.rate, epochs=epochs, seed=run.seed)


def searched(results: Results, run: Run, loss: float) -> tuple[float | None, float | None]:
    """Return the factor and the seconds that a run needs for a loss; None if runs are missing."""

    def timed_in_epochs(epochs: float) -> dict[str, float] | None:
        score = results.score(replace(run, epochs=epochs))
        return score and score | {"seconds": epochs}

    seconds = time_to_loss(lambda epochs: results.score(replace(run, epochs=epochs)), loss)
    return time_to_loss(timed_in_epochs, loss), seconds


def inferred(results: Results, run: Run) -> float | None:
    """Return the factor if one machine's loss is a power of its steps; None if runs are missing."""
    scores = [results.score(each) for each in (run, alone(run), alone(run, 1 / run.sites))]
    if None in scores:
        return None
    loss, whole, short = (score["loss"] for score in scores)
    return run.sites ** (math.log(loss / whole) / math.log(short / whole))


def cell_of(results: Results, run: Run) -> Cell | None:
    """Return a run's cell; None if it is not stored. A search has the first seed."""
    target = results.score(alone(run))
    if target is None:
        return None
    factor, seconds = searched(results, run, target["loss"])
    if factor is None:
        factors = [inferred(results, replace(run, seed=seed)) for seed in SEEDS]
        if not any(factors):
            return None
        factor = geometric_mean(filter(None, factors))
    return Cell(run, plan_of(run, target["steps"]), factor, seconds)


def tuned_run(path: Path, task: str, sites: int) -> Run:
    seeds = [0] if task in WIDE | QUICK else SEEDS
    return Run(task, sites, DEFAULT, rate=Results(path).best_rate(task, seeds))


def fitted_cells(path: Path) -> list[Cell]:
    runs = [
        on_link(tuned_run(path, task, sites), link)
        for task, link, sites in product(FITTED_TASKS, LINKS, SITES)
    ]
    return list(filter(None, (cell_of(Results(path), run) for run in runs)))


def fit_to(cells: Sequence[Cell]) -> Fit:
    """Return the least squares of the factors' logarithms, by damped Gauss-Newton steps."""

    def errors(values: np.ndarray) -> np.ndarray:
        return np.log([Fit(*values).factor(*cell.inputs) / cell.factor for cell in cells])

    values = np.array(_FIRST_GUESS, dtype=float)
    unit = np.eye(len(values))
    for _ in range(300):
        present = errors(values)
        slopes = np.array([(errors(values + 1e-6 * step) - present) / 1e-6 for step in unit])
        values -= 0.2 * np.linalg.solve(slopes @ slopes.T + 1e-3 * unit, slopes @ present)
    return Fit(*(round(float(value), 2) for value in values))


def print_fit(cells: Sequence[Cell]) -> None:
    reached = [cell for cell in cells if math.isfinite(cell.factor)]
    patterns = [cell.plan.run.merge_pattern for cell in reached]
    extent = Extent(
        sites_most=max(pattern.sites for pattern in patterns),
        steps_least=min(cell.steps for cell in reached),
        steps_most=max(cell.steps for cell in reached),
        interval_most=round(max(pattern.interval for pattern in patterns)),
        size_least=round(min(pattern.size for pattern in patterns), 3),
    )
    fit = fit_to(reached)
    print(f"FIT = {fit}\nMEASURED = {extent}\n")
    inside = sum(cell.lies_in(fit.factors(*cell.inputs)) for cell in cells)
    num_searched = sum(cell.seconds is not None for cell in cells)
    print(f"{inside} of {len(cells)} factors lie in their range; {num_searched} are searched.")


def advice_of(cell: Cell) -> str:
    fewer = cell.planned.fewer
    return f"{len(fewer.sites)}: {fewer.outcome}" if fewer else "none"


def truly_sooner(cell: Cell, cells: Sequence[Cell]) -> str:
    """Return the fastest smaller number of sites that beats a cell, of those that were searched."""
    if cell.seconds is None:
        return ""
    times = {1: cell.plan.alone_s}
    for other in cells:
        is_same_job = other.run.task == cell.run.task and link_of(other.run) == link_of(cell.run)
        if is_same_job and other.run.sites < cell.run.sites and other.seconds:
            times[other.run.sites] = other.seconds
    best = min(times, key=times.get)
    return str(best) if times[best] < cell.seconds else "none"


def print_cells(cells: Sequence[Cell]) -> None:
    compared = product(("factor", "seconds", "fewer sites"), ("plan", "true"))
    print_head("task", "link", "sites", *(f"{figure}, {source}" for figure, source in compared))
    for cell in cells:
        factors = cell.planned.factors
        writing_s = cell.plan.run.transfers.writing_s  # which the simulated runs leave out
        times = cell.planned.times_s and cell.planned.times_s.plus(-writing_s)
        mark = "~" if cell.seconds is None else ""
        miss = "" if cell.lies_in(factors) else " (outside)"
        print_row(
            cell.run.task,
            link_of(cell.run),
            cell.run.sites,
            format_factors(factors) if factors else "unknown",
            f"{mark}{cell.factor:.2f}{miss}",
            f"{times.low:.0f} to {times.high:.0f}" if times else "",
            f"{cell.seconds:.0f}" if cell.seconds else "",
            advice_of(cell),
            truly_sooner(cell, cells),
        )
    ranges = [cell.planned.factors for cell in cells]
    inside = sum(map(Cell.lies_in, cells, ranges, strict=True))
    widest = max((each.high / each.low for each in ranges if each), default=1)
    print(f"\n{inside} of {len(cells)} factors lie in their range; the widest spans x{widest:.2f}.")


def held_out_cells(results: Results) -> list[Cell]:
    runs = [
        replace(tuned_run(results.path, task, sites), case=f"{link}{MEGABITS}")
        for task, sites, link in HELD_OUT
    ]
    return list(filter(None, (cell_of(results, run) for run in runs)))


@patch.object(costs, "_RESIDENT_VALUES_MAX", 0)
@patch.object(costs.SiteWork, "costs", lambda _, on_cpu: on_cpu)
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("part", choices=("fit", "sweep", "held-out"))
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--show", action="store_true", help="print the stored runs, and add none")
    options = parser.parse_args()
    if options.part == "held-out":
        print_cells(held_out_cells(Results(options.results, trains=not options.show)))
        return
    cells = fitted_cells(options.results)
    if not cells:
        parser.error(f"{options.results} has no runs to fit; make them with sweep.py")
    if options.part == "fit":
        print_fit(cells)
    else:
        print_cells(cells)


if __name__ == "__main__":
    main()
