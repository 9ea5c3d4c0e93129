"""`gossamer reproduce`: repeat the experiments of papers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.options import JsonOption, SetOption, print_json
from gossamer.cli.plan import bandwidth, goodput
from gossamer.core.process.cgroups import usable_cores
from gossamer.core.shell import print_note
from gossamer.core.units import format_duration
from gossamer.errors import ConfigError
from gossamer.lab.experiments.pool import print_findings
from gossamer.notices import notify
from gossamer.runtime.performance.pace import Pace

if TYPE_CHECKING:
    from gossamer.lab.reproduce.findings import Findings, Order, PublishedTable
    from gossamer.recipe.loading import Recipe

RESULTS = Path("runs") / "reproduce.jsonl"


def reproduce(
    table: Annotated[
        str | None,
        typer.Argument(
            metavar="PAPER[/TABLE]",
            help="The table to reproduce, or a paper for all its tables; default: list them.",
        ),
    ] = None,
    *,
    results: Annotated[
        Path,
        typer.Option(
            "--results",
            metavar="FILE",
            help="File with the results of finished runs, which are not repeated.",
        ),
    ] = RESULTS,
    recipe: Annotated[
        Path | None,
        typer.Option(
            "--recipe", metavar="RECIPE", help="Recipe to use in place of the table's own."
        ),
    ] = None,
    changes: SetOption = None,
    together: Annotated[
        int,
        typer.Option(
            min=1, max=100, help="Number of runs that are computed in one pass, with run.batched."
        ),
    ] = 12,
    show: Annotated[
        bool, typer.Option("--show", help="Only print the results in the file of --results.")
    ] = False,
    json: JsonOption = False,
) -> None:
    """Repeat experiments of the papers, and print the results beside the published ones.

    Tables of utilisation and theory take seconds. Tables of losses take hours, as every method is
    tuned in the same way. You can stop the command; run it again to resume.

    Examples:

        gossamer reproduce

        gossamer reproduce factored-gossip/utilisation

        gossamer reproduce gasloc/many-steps --results losses.jsonl

        gossamer reproduce gasloc/many-steps --results losses.jsonl --show
    """
    from gossamer.lab.experiments.single import stopping_on_signals
    from gossamer.lab.reproduce.catalogue import TABLES, find_tables
    from gossamer.lab.reproduce.findings import Findings, Order
    from gossamer.lab.reproduce.results import Results
    from gossamer.sim.listener import StopFlag

    _check_files(results if show else None, recipe)
    planned = _planned_tables()
    known = TABLES | planned
    if table is None:
        rows = tuple((t.name, t.title, t.duration) for t in known.values())
        found = [Findings("Published tables", ("table", "shows", "takes"), rows)]
    else:
        tables = find_tables(table, known)
        saves_nothing = show or tables[0].name in planned  # so Ctrl-C ends it at once
        with nullcontext(StopFlag()) if saves_nothing else stopping_on_signals() as stop:
            order = Order(
                Results(results),
                recipe,
                changes or (),
                together,
                stop,
                RunCounter().show,
                show,
                starting=_device_notifier(),
            )
            found = _compute(tables, order, announce=not show)
    if json:
        print_json({"schema_version": 1, "tables": [one.as_json() for one in found]})
    else:
        print_findings(found)


def _check_files(shown: Path | None, recipe: Path | None) -> None:
    """Raise `ConfigError` for missing results or a missing recipe, even if no table reads them."""
    from gossamer.recipe.loading import find_recipe, read_toml

    if shown is not None and not shown.exists():
        raise ConfigError(
            f"--show: no file {str(shown)!r}; give --results the file of finished runs, or leave "
            f"out --show to compute them"
        )
    if recipe is not None:
        read_toml(find_recipe(recipe))


def _compute(tables: Iterable[PublishedTable], order: Order, *, announce: bool) -> list[Findings]:
    """Return the findings of all tables; with `announce`, print how long each will take."""
    from gossamer.lab.reproduce.factored_gossip import Disagreement
    from gossamer.lab.reproduce.findings import Contest, Races

    found: list[Findings] = []
    options = {"--recipe": order.recipe, "--set": order.changes}
    given = " and ".join(option for option, value in options.items() if value)
    stored = "; stored runs are not repeated" if order.results.path.exists() else ""
    for table in tables:
        if given and not isinstance(table.make, Contest | Races | Disagreement):
            notify("setting_unused", f"{table.name} has no recipe, so it ignores {given}")
        if announce:
            print_note(f"{table.name}: takes {table.duration}{stored}")
        found += table.make(order)
    return found


def _device_notifier() -> Callable[[Recipe], None]:
    """Return a function that prints the note on a recipe's device, each note only once."""
    from gossamer.lab.experiments.single import device_note

    printed: set[str] = set()

    def print_device(recipe: Recipe) -> None:
        if (note := device_note(recipe)) is not None and note not in printed:
            printed.add(note)
            print_note(note)

    return print_device


def _planned_tables() -> dict[str, PublishedTable]:
    """Return the tables of Decoupled DiLoCo, which `gossamer plan` computes too."""
    from gossamer.lab.reproduce.findings import PublishedTable

    jobs = usable_cores()
    tables = (
        PublishedTable(
            "decoupled-diloco/goodput",
            "goodput and uptime under failing chips",
            "two minutes",
            lambda order: goodput.findings(goodput.computed(jobs=jobs)),
        ),
        PublishedTable(
            "decoupled-diloco/bandwidth",
            "bandwidth for a given utilisation",
            "half a minute",
            lambda order: bandwidth.findings(bandwidth.computed(jobs=jobs)),
        ),
    )
    return {table.name: table for table in tables}


class RunCounter:
    """Prints the progress of a comparison and the time left."""

    def __init__(self) -> None:
        self._pace = Pace()

    def show(self, num_done: int, num_runs: int, newest: str) -> None:
        """Print a line on stderr."""
        self._pace.note(num_done / max(1, num_runs), time.monotonic())
        left_s = self._pace.left_s()
        left = f", about {format_duration(left_s)} left" if left_s else ""
        print_note(f"{num_done} of {num_runs} runs{left}: {newest}")
