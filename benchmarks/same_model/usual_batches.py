"""The model that sites give at usual batch sizes, which the programs accumulate in eight parts.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/usual_batches.py [TASK ...]

It adds the missing runs to the stored ones; `--show` prints only the rows that have runs. A cell is
the share of one machine's gain, as in `table.py`. DDP with the program's batch has 100.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from results import RESULTS, SEEDS, Results
from runs import DEFAULT, GROW, Run
from table import Cells, print_head, print_row

from tasks import TASKS, USUAL

PRESETS = ("factored_gossip-auto", "gasloc-auto")
HARD_TASKS = ("transformer_64", "bert_full_32", "cnn_sgd_128")


def _runs(name: str) -> Iterator[tuple[str, Run]]:
    """Yield the default's runs of a task, each with the name of its link or case."""
    fast = "D" if TASKS[name].job == "D" else "A"
    for sites in 2, 4, 8:
        yield fast, Run(name, sites, DEFAULT, case=fast)
    if fast == "A":
        yield "C", Run(name, 4, DEFAULT, case="C")
    if name in HARD_TASKS:
        run = Run(name, 4, DEFAULT, case="A")
        yield "A, a tenth of the best rate", replace(run, rate=0.1)
        yield "A, twice the best rate", replace(run, rate=2)
        yield "A, a constant rate", replace(run, case="constant on A")
        yield "A, a site of half the speed", replace(run, case="slow site")


def _has_runs(cells: Cells, run: Run) -> bool:
    return any(cells.share(replace(run, seed=seed)) is not None for seed in cells.seeds)


def print_default(cells: Cells, names: list[str]) -> None:
    print_head("task", "link or case", "sites", "**default**", "`grow`", "moved", "forgot")
    for name in names:
        for label, untuned in _runs(name):
            run = cells.results.tuned(untuned)
            if not _has_runs(cells, run):
                continue
            shares = [cells.text(cells.share, each) for each in (run, replace(run, method=GROW))]
            ratios = [cells.text(cells.ratio(key), run, 2) for key in ("moved", "forgot")]
            print_row(name, label, run.sites, *shares, *ratios)


def print_presets(cells: Cells, names: list[str]) -> None:
    print_head("task, on link A with 4 sites", "method", "share", "simulated time, s")
    for name in (name for name in names if TASKS[name].job != "D"):
        default = cells.results.tuned(Run(name, 4, DEFAULT, case="A"))
        for method in DEFAULT, *PRESETS:
            run = replace(default, method=method)
            if _has_runs(cells, run):
                seconds = cells.text(lambda each: cells.value(each, "seconds"), run)
                print_row(name, method, cells.text(cells.share, run), seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("tasks", nargs="*", default=list(USUAL), help=", ".join(USUAL))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--show", action="store_true", help="print the stored runs, and add none")
    options = parser.parse_args()
    if unknown := [name for name in options.tasks if name not in USUAL]:
        parser.error(f"unknown tasks: {', '.join(unknown)}; choose from {', '.join(USUAL)}")
    cells = Cells(Results(options.results, trains=not options.show), options.seeds)
    print_default(cells, options.tasks)
    print_presets(cells, options.tasks)


if __name__ == "__main__":
    main()
