"""The model that the default gives at equal epochs, beside one machine's and DDP's.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/table.py [TASK ...]

`task_data.py` says what the folder holds. Runs that the file of results holds are not repeated, and
`--show` prints only those. For the figures of 0.5.0, run this file with that release installed.

The *gain* is the loss of one machine in the sites' time, less its loss after all steps. The first
table has the percentage of it that a run keeps: the mean over seeds, with half their range and
their number if there are several. † marks the tasks held apart. The other tables have losses.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import starmap
from pathlib import Path
from statistics import mean
from typing import Any

import torch
from baselines import SEEDS, SITES, baseline, best_rate, cached, stored
from launched import launch
from simulated import Cell, simulate

import gossamer as gm
from tasks import HELD_APART, TASKS

RESULTS = Path(__file__).parents[1] / "results" / "same_model.jsonl"
FORMER = "0.5.0"
IS_FORMER = "step_factor" not in gm.DecoupledDiLoCo.model_fields
REAL = (("bert_full", 4), ("transformer_short", 4))
ROWS: dict[str, dict[str, Any]] = {
    "**default**": {},
    FORMER: {"method": FORMER},
    "`step_factor=always`": {"method": "always"},
    "wide syncer": {"syncer": "wide"},
    "slow link": {"link": "slow"},
    f"slow link, {FORMER}": {"link": "slow", "method": FORMER},
    "real processes": {"case": "real"},
}

BySeed = dict[int, float]


@dataclass(frozen=True)
class Results:
    """The runs in a file; with `trains`, those that it lacks are added."""

    path: Path
    seeds: Sequence[int]
    trains: bool

    def losses(self, cell: Cell) -> BySeed:
        found = {}
        for seed in self.seeds:
            run = replace(cell, seed=seed)
            if self.trains and _is_wanted(run):
                cached(self.path, asdict(run), partial(_train, run))
            if score := stored(self.path, asdict(run)):
                found[seed] = score["loss"]
        return found


def _is_wanted(cell: Cell) -> bool:
    if (cell.method == FORMER) != IS_FORMER:
        return False
    if cell.case == "real":
        return (cell.task, cell.sites) in REAL
    return not (cell.method == "always" and TASKS[cell.task].is_fine_tuning)


def _train(cell: Cell) -> dict[str, float]:
    return launch(cell.task, cell.sites, cell.seed) if cell.case == "real" else simulate(cell)


def _text(values: Iterable[float], digits: int = 3) -> str:
    if not (found := list(values)):
        return ""
    spread = f"±{(max(found) - min(found)) / 2:.{digits}f} ({len(found)})"
    return f"{mean(found):z.{digits}f}" + spread * (len(found) > 1)


def _share(name: str, sites: int, seed: int, loss: float) -> float:
    same_time = baseline(name, seed, cut=sites)["loss"]
    return 100 * (same_time - loss) / (same_time - baseline(name, seed)["loss"])


def _row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def _head(*cells: str) -> None:
    print()
    _row(*cells)
    print("|---" * len(cells) + "|")


def _column(results: Results, name: str, sites: int) -> dict[str, str]:
    """Return a task's shares by row; DDP has the seeds that the default has."""
    seeds = results.losses(Cell(name, sites))
    rows = {
        row: {seed: baseline(name, seed, batch=sites, rate=rate)["loss"] for seed in seeds}
        for row, rate in {"DDP": 1, "DDP, best rate": best_rate(name, sites)}.items()
    }
    rows |= {row: results.losses(Cell(name, sites, **given)) for row, given in ROWS.items()}
    share = partial(_share, name, sites)
    return {row: _text(starmap(share, losses.items()), 0) for row, losses in rows.items()}


def print_shares(results: Results, names: Sequence[str]) -> None:
    _head("sites", "run", *(name + "†" * (name in HELD_APART) for name in names))
    for sites in SITES:
        columns = [_column(results, name, sites) for name in names]
        for row in columns[0]:
            if any(cells := [column[row] for column in columns]):
                _row(sites, row, *cells)


def print_harm(results: Results, names: Sequence[str]) -> None:
    _head("task, 4 sites", "case", "default", FORMER)
    for name in names:
        best = best_rate(name)
        cells = {
            f"best rate alone (x {best:g})": Cell(name, 4, rate=best),
            "twice that": Cell(name, 4, rate=2 * best),
            "own data": Cell(name, 4, case="own data"),
        }
        for case, cell in cells.items():
            pair = results.losses(cell), results.losses(replace(cell, method=FORMER))
            _row(name, case, *(_text(losses.values()) for losses in pair))


def print_added_sites(results: Results, names: Sequence[str]) -> None:
    _head("task", "from 2 to 8 sites", "8 sites", "with a slow site", "alone")
    for name in names:
        cells = Cell(name, 8, case="growing"), Cell(name, 8), Cell(name, 2, case="slow site")
        found = [results.losses(cell) for cell in cells]
        found.append({seed: baseline(name, seed)["loss"] for seed in found[-1]})
        _row(name, *(_text(losses.values()) for losses in found))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("tasks", nargs="*", default=list(TASKS), help=", ".join(TASKS))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--show", action="store_true", help="print the stored runs, and add none")
    options = parser.parse_args()
    if unknown := [name for name in options.tasks if name not in TASKS]:
        parser.error(f"unknown tasks: {', '.join(unknown)}; choose from {', '.join(TASKS)}")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.backends.mkldnn.enabled = False  # as in the stored runs
    results = Results(options.results, options.seeds, trains=not options.show)
    print_shares(results, options.tasks)
    choosing = [name for name in options.tasks if name not in HELD_APART]
    print_harm(results, choosing)
    print_added_sites(results, choosing)


if __name__ == "__main__":
    main()
