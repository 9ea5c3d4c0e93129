"""The cells, printing and options that the tables of this folder share.

`SAME_MODEL_DATA` names the folder that `task_data.py` describes. Stored runs are not repeated, and
`--show` prints only those.

Tasks run at one machine's best learning rate. The *gain* is the program's loss alone in 1/M of its
steps, less its loss after all steps. A run's *share* is the percentage of the gain that it keeps.
DDP with the program's batch has 100. Figures are means over seeds, with half their range, and their
number unless it is three.
"""

import argparse
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mean

from results import RESULTS, SEEDS, Results
from runs import Run

from tasks import TASKS

OUTCOME = ("times as fast", "loss", "one machine's loss")

Figure = Callable[[Run], float | None]


@dataclass(frozen=True)
class Cells:
    """The texts of a table's cells."""

    results: Results
    seeds: Sequence[int]

    def value(self, run: Run, key: str = "loss") -> float | None:
        return (self.results.score(run) or {}).get(key)

    def text(self, figure: Figure, run: Run, digits: int = 0) -> str:
        """Return a figure of a run, for all seeds."""
        values = [figure(replace(run, seed=seed)) for seed in self.seeds]
        found = [value for value in values if value is not None]
        if not found:
            return ""
        spread = f"±{(max(found) - min(found)) / 2:.{digits}f}"
        if len(found) != len(SEEDS):
            spread += f" ({len(found)})"
        return f"{mean(found):z.{digits}f}" + spread * (len(found) > 1)

    def alone(self, run: Run, epochs: float = 1) -> Run:
        """Return the same program, with its learning rates, on one machine."""
        case = "job" if run.program.decays else run.case
        return Run(run.task, rate=run.rate, epochs=epochs, case=case, seed=run.seed)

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

    def speed(self, run: Run) -> float | None:
        """Return one machine's time for the same examples, divided by the run's."""
        seconds = self.value(run, "seconds")
        steps = self.value(self.alone(run), "steps")
        return None if None in (seconds, steps) else steps * run.job.step_s / seconds


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_head(*cells: str) -> None:
    print()
    print_row(*cells)
    print("|---" * len(cells) + "|")


def _loss_text(cells: Cells, run: Run) -> str:
    """Return a run's mean loss; the share beside it has the spread, paired by seed."""
    return cells.text(cells.value, run, 3).partition("±")[0]


def outcome(cells: Cells, run: Run) -> list[str]:
    """Return the cells under `OUTCOME`."""
    seeds = [seed for seed in cells.seeds if cells.value(replace(run, seed=seed)) is not None]
    cells = replace(cells, seeds=seeds)  # both losses are means over the same ones
    speed = cells.text(cells.speed, run, 1).partition("±")[0]
    return [speed, _loss_text(cells, run), _loss_text(cells, cells.alone(run))]


def option_parser(description: str, tasks: list[str]) -> argparse.ArgumentParser:
    """Return the options that all tables have; `tasks` is the default."""
    parser = argparse.ArgumentParser(description=description.splitlines()[0])
    parser.add_argument("tasks", nargs="*", default=tasks, help=", ".join(TASKS))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--show", action="store_true", help="print the stored runs, and add none")
    return parser


def parse_options(description: str, tasks: list[str]) -> tuple[Cells, list[str]]:
    """Return the cells and the tasks that the command line asks for; by default `tasks`."""
    cells, options = parse_with(option_parser(description, tasks))
    return cells, options.tasks


def parse_with(parser: argparse.ArgumentParser) -> tuple[Cells, argparse.Namespace]:
    """Return the cells that the command line asks for, and all its options."""
    options = parser.parse_args()
    if unknown := [name for name in options.tasks if name not in TASKS]:
        parser.error(f"unknown tasks: {', '.join(unknown)}; choose from {', '.join(TASKS)}")
    return Cells(Results(options.results, trains=not options.show), options.seeds), options
