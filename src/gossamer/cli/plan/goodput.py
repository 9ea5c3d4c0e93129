"""`gossamer plan goodput`: the share of time that is left for training if chips fail."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.options import JsonOption, print_json
from gossamer.core.checks import GOODPUT_STEPS_MAX, WORKERS_MAX, prefixed
from gossamer.core.units import format_count, parse_count, parse_duration
from gossamer.errors import ConfigError
from gossamer.lab.experiments.pool import JobsOption, beside, print_findings, run_cells

if TYPE_CHECKING:
    from gossamer.lab.reproduce.findings import Findings
    from gossamer.lab.reproduce.goodput import Cell, Measured

_MEASURES = ("goodput", "uptime")
_STEP_TIME = "10s"
_LEARNER_STEPS = 8000


def plan_goodput(
    *,
    chips: Annotated[
        list[str] | None,
        typer.Option(
            "--chips",
            metavar="NUMBER",
            help="Number of chips in the run, such as 1.2M. Repeatable.",
        ),
    ] = None,
    learners: Annotated[
        list[int] | None,
        typer.Option(
            "--learners",
            min=2,
            max=WORKERS_MAX,
            help="Number of learners that share the chips. Repeatable.",
        ),
    ] = None,
    step_time: Annotated[str, typer.Option(help="Time of an inner step.")] = _STEP_TIME,
    learner_steps: Annotated[
        int,
        typer.Option(
            min=24,
            max=GOODPUT_STEPS_MAX,
            help="Number of simulated steps for each cell, over all learners.",
        ),
    ] = _LEARNER_STEPS,
    seed: Annotated[int, typer.Option(min=0, help="Seed of the failures.")] = 0,
    jobs: JobsOption = 2,
    json: JsonOption = False,
) -> None:
    """Show the goodput of data parallel and Decoupled DiLoCo when chips fail.

    Goodput is the share of the workers' time whose work reaches the model; as in the paper, only
    failures count against it here. Uptime is the share in which at least one worker trains.
    Each chip fails once a year on average. Without options the command computes the 60 cells
    of the paper's tables, in one or two minutes, and prints the published values beside them. The
    time that a failure costs is not published, and was fitted to these tables.

    Examples:

        gossamer plan goodput

        gossamer plan goodput --chips 1.2M --learners 8
    """
    content = computed(
        chips or (),
        learners or (),
        step_time=step_time,
        learner_steps=learner_steps,
        seed=seed,
        jobs=jobs,
    )
    if json:
        print_json(content)
    else:
        print_findings(findings(content))


def computed(
    chips: Sequence[str] = (),
    learners: Sequence[int] = (),
    *,
    step_time: str = _STEP_TIME,
    learner_steps: int = _LEARNER_STEPS,
    seed: int = 0,
    jobs: int,
) -> dict[str, Any]:
    """Return the cells as JSON, by default the paper's; see `plan_goodput`."""
    from gossamer.lab.reproduce.goodput import CHIPS, LEARNERS, Cell, measure

    columns = [_parsed("--chips", parse_count, text) for text in chips] if chips else list(CHIPS)
    step_time_s = _parsed("--step-time", parse_duration, step_time)
    cells = [
        Cell(number, row, step_time_s, learner_steps, seed)
        for row in sorted({0, 1, *(learners or LEARNERS)}, reverse=True)
        for number in sorted(set(columns), reverse=True)
    ]
    measured = run_cells(measure, cells, jobs=jobs, label="goodput")
    return _content(dict(zip(reversed(cells), reversed(measured), strict=True)))


def findings(content: dict[str, Any]) -> list[Findings]:
    """Return the two tables of `computed` cells."""
    goodput, uptime = (_table(name, content["cells"]) for name in _MEASURES)
    return [goodput, replace(uptime, remarks=tuple(_remarks(content)))]


def _parsed(option: str, parse: Callable[[object], float], text: str) -> float:
    with prefixed(option, ValueError):
        value = parse(text)
    if not 0 < value < math.inf:
        raise ConfigError(f"{option}: a number above 0 expected; got {text!r}")
    return value


def _content(cells: Mapping[Cell, Measured]) -> dict[str, Any]:
    from gossamer.lab.reproduce.goodput import PUBLISHED_GOODPUT, PUBLISHED_UPTIME
    from gossamer.sim.faults.chaos import elastic, restart

    rows = [
        {
            "system": _name(cell.learners),
            "learners": max(1, cell.learners),
            "chips": cell.chips,
            "goodput_percent": 100 * found.goodput,
            "published_goodput_percent": PUBLISHED_GOODPUT.get(cell.learners, {}).get(cell.chips),
            "uptime_percent": 100 * found.uptime,
            "published_uptime_percent": PUBLISHED_UPTIME.get(cell.learners, {}).get(cell.chips),
            "merged_learners": found.merged_learners,
        }
        for cell, found in cells.items()
    ]
    return {
        "schema_version": 2,
        "cells": rows,
        "largest_deviation": _largest_deviation(rows),
        "largest_difference_at_equal_shares": _difference_at_equal_shares(cells),
        "fitted": {
            name: {key: getattr(chaos, key) for key in ("notice", "shrink", "grow")}
            for name, chaos in (("elastic", elastic(1)), ("restart", restart(1)))
        },
    }


def _largest_deviation(rows: Iterable[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the cell that is farthest from the paper's; None where it has none of them."""
    found = [
        {
            "measure": name,
            "system": row["system"],
            "chips": row["chips"],
            "points": row[f"{name}_percent"] - row[f"published_{name}_percent"],
        }
        for name in _MEASURES
        for row in rows
        if row[f"published_{name}_percent"] is not None
    ]
    return max(found, key=lambda cell: abs(cell["points"]), default=None)


def _difference_at_equal_shares(cells: Mapping[Cell, Measured]) -> float | None:
    """Return how many points goodputs differ by where a learner has equally many chips."""
    shares: dict[float, list[float]] = {}
    for cell, found in cells.items():
        if cell.learners:
            shares.setdefault(cell.chips / cell.learners, []).append(100 * found.goodput)
    spreads = [max(values) - min(values) for values in shares.values() if len(values) > 1]
    return max(spreads, default=None)


def _name(learners: int) -> str:
    names = {0: "data parallel, restarts", 1: "data parallel, elastic"}
    return names.get(learners, f"Decoupled, {learners} learners")


def _table(name: str, rows: list[dict[str, Any]]) -> Findings:
    from gossamer.lab.reproduce.findings import Findings

    chips = dict.fromkeys(format_count(row["chips"]) for row in rows)
    cells: dict[str, list[str]] = {}
    for row in rows:
        shown = beside(f"{row[f'{name}_percent']:.0f}", row[f"published_{name}_percent"])
        cells.setdefault(row["system"], []).append(shown)
    lines = tuple((system, *shown) for system, shown in cells.items())
    return Findings(f"{name} in percent (paper)", ("chips", *chips), lines)


def _remarks(content: dict[str, Any]) -> list[str]:
    lines = []
    if (cell := content["largest_deviation"]) is not None:
        lines.append(
            f"Largest deviation from the paper: {cell['points']:+.1f} points, {cell['measure']} of "
            f"{cell['system']} on {format_count(cell['chips'])} chips."
        )
    if (points := content["largest_difference_at_equal_shares"]) is not None:
        lines.append(
            f"k times the learners on k times the chips: goodputs differ by {points:.1f} points at "
            f"most."
        )
    times = [
        f"{name}: a stop of {fitted['shrink'] + fitted['grow']:g} s, {fitted['notice']:g} s after "
        f"the failure"
        for name, fitted in content["fitted"].items()
    ]
    lines.append(f"Not published, so fitted to the goodput table: {'; '.join(times)}.")
    return lines
