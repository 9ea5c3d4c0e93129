"""The model that the default gives with small batches and the outer trend, beside DDP's.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/table.py [TASK ...]

`task_data.py` says what the folder holds. Stored runs are not repeated, and `--show` prints only
those. For the figures of 0.6.0, run this file with that release installed.

Every task runs at one machine's best learning rate. The *gain* is the loss of one machine in the
sites' steps, less its loss after all steps. A run's *share* is the percentage of the gain that it
keeps. Figures are means over seeds, with half their range, and their number unless it is three.
† marks the tasks that were not used to choose the default's rules.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mean

from results import RESULTS, SEEDS, Results
from runs import DDP, FORMER, WITH_TREND, Run

from tasks import HELD_APART, MAIN, SMALL, TASKS

HARD_TASKS = ("transformer", "bert_full")
LONG = Run("transformer", 2, WITH_TREND, epochs=30)  # 1,000 rounds
ENCODER = Run("encoder_12", 4, WITH_TREND)
REAL = Run("cnn_sgd", 4, WITH_TREND), Run("pythia_full", 4, WITH_TREND)

Figure = Callable[[Run], float | None]


@dataclass(frozen=True)
class Cells:
    """The texts of a table's cells."""

    results: Results
    seeds: Sequence[int]

    def value(self, run: Run, key: str = "loss") -> float | None:
        return (self.results.score(run) or {}).get(key)

    def paired(self, figure: Figure, *runs: Run) -> Cells:
        """Return the cells of one row, with only the seeds for which all its runs have a figure.

        The long run and the 12-layer encoder have one seed, as they compute for minutes.
        """
        is_slow = any(run.task not in MAIN or run.epochs == LONG.epochs for run in runs)
        wanted = self.seeds[:1] if is_slow else self.seeds
        seeds = [s for s in wanted if None not in [figure(replace(run, seed=s)) for run in runs]]
        return replace(self, seeds=seeds or wanted)

    def text(self, figure: Figure, run: Run, digits: int = 0) -> str:
        """Return a figure of a run, for all seeds."""
        values = [figure(replace(run, seed=seed)) for seed in self.seeds]
        if not (found := [value for value in values if value is not None]):
            return ""
        spread = f"±{(max(found) - min(found)) / 2:.{digits}f}"
        if len(found) != len(SEEDS):
            spread += f" ({len(found)})"
        return f"{mean(found):z.{digits}f}" + spread * (len(found) > 1)

    def alone(self, run: Run, epochs: float = 1) -> Run:
        return self.results.tuned(Run(run.task, epochs=epochs, seed=run.seed))

    def share(self, run: Run) -> float | None:
        runs = run, self.alone(run, 1 / run.sites), self.alone(run)
        loss, short, whole = map(self.value, runs)
        return None if None in (loss, short, whole) else 100 * (short - loss) / (short - whole)

    def ratio(self, key: str) -> Figure:
        """Return the figure that divides a run's `key` by one machine's."""

        def figure(run: Run) -> float | None:
            value, alone = self.value(run, key), self.value(self.alone(run), key)
            return None if None in (value, alone) else value / alone

        return figure


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_head(*cells: str) -> None:
    print()
    print_row(*cells)
    print("|---" * len(cells) + "|")


def _main_runs(results: Results, names: Sequence[str]) -> Iterator[tuple[list[object], Run]]:
    """Yield the default's runs of the main table, each with the cells that name it."""
    for name in (name for name in names if name in MAIN):
        narrow = [(8, "job")] if TASKS[name].is_fine_tuning else [(4, "narrow"), (8, "narrow")]
        for sites, case in [(2, "job"), (4, "job"), *narrow]:
            link = TASKS[name].job if case == "job" else case
            run = results.tuned(Run(name, sites, WITH_TREND, case=case))
            yield [name + "†" * (name in HELD_APART), link, sites], run


def print_shares(cells: Cells, names: Sequence[str]) -> None:
    columns = "steps between merges", "**Gossamer**", "DDP", "DDP, best rate", "moved", "forgot"
    print_head("task", "link", "sites", *columns)
    for label, run in _main_runs(cells.results, names):
        ddp = replace(run, method=DDP, case="job")
        best = replace(ddp, rate=cells.results.best_rate(run.task, run.sites))
        interval = cells.value(run, "interval")
        row = cells.paired(cells.share, run, ddp, best)
        shares = (row.text(cells.share, each) for each in (run, ddp, best))
        ratios = (row.text(cells.ratio(key), run, 2) for key in ("moved", "forgot"))
        print_row(*label, f"{interval:.0f}" if interval else "", *shares, *ratios)


def _hard_runs(results: Results, names: Sequence[str]) -> Iterator[tuple[list[object], Run]]:
    for name in (name for name in names if name in HARD_TASKS):
        run = results.tuned(Run(name, 4, WITH_TREND))
        yield [name, "twice the best learning rate", 4], replace(run, rate=2 * run.rate)
        yield [name, "a constant learning rate", 4], replace(run, case="constant")
        yield [name, "own data", 4], replace(run, case="own data")
    if LONG.task in names:
        yield [LONG.task, "1,000 rounds", LONG.sites], results.tuned(LONG)
    if ENCODER.task in names:
        rate = results.highest_rate(ENCODER.task)
        label = [ENCODER.task, "the highest learning rate that trains alone", ENCODER.sites]
        yield label, replace(ENCODER, rate=rate)


def print_former(cells: Cells, names: Sequence[str]) -> None:
    print_head("task", "link or case", "sites", "held-out loss", f"with {FORMER}")
    for label, run in (*_main_runs(cells.results, names), *_hard_runs(cells.results, names)):
        runs = run, replace(run, method=FORMER)
        row = cells.paired(cells.value, *runs)
        print_row(*label, *(row.text(cells.value, each, 3) for each in runs))


def print_real(cells: Cells, names: Sequence[str]) -> None:
    print_head("task", "sites", "real processes", "simulated", "simulated as the large job")
    for run in (cells.results.tuned(run) for run in REAL if run.task in names):
        runs = replace(run, case="real"), replace(run, case="true size"), run
        row = cells.paired(cells.share, *runs)
        print_row(run.task, run.sites, *(row.text(cells.share, each) for each in runs))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("tasks", nargs="*", default=list(SMALL), help=", ".join(SMALL))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--show", action="store_true", help="print the stored runs, and add none")
    options = parser.parse_args()
    if unknown := [name for name in options.tasks if name not in SMALL]:
        parser.error(f"unknown tasks: {', '.join(unknown)}; choose from {', '.join(SMALL)}")
    cells = Cells(Results(options.results, trains=not options.show), options.seeds)
    for print_table in print_shares, print_former, print_real:
        print_table(cells, options.tasks)


if __name__ == "__main__":
    main()
