"""`gossamer plan rounds`: how many rounds each method needs, by the theory."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.options import JsonOption, print_json
from gossamer.core.checks import prefixed
from gossamer.core.units import format_count, parse_count

if TYPE_CHECKING:
    from rich.table import Table

    from gossamer.lab.plan.round_complexity import RoundPlan


def plan_rounds(
    *,
    samples: Annotated[
        str,
        typer.Option(metavar="N", help="Number of training samples, such as 60000, 1.28M or 15T."),
    ],
    workers: Annotated[int, typer.Option(metavar="M", help="Number of workers.")],
    json: JsonOption = False,
) -> None:
    """Show how many rounds each method needs in theory.

    With at least this many rounds, the excess loss on convex problems is the best possible up to a
    constant factor. These factors are left out: compare the methods with each other, and do not
    rely on the numbers.

    Examples:

        gossamer plan rounds --samples 1.28M --workers 8

        gossamer plan rounds --samples 15T --workers 64 --json
    """
    from gossamer.lab.plan.round_complexity import plan_rounds as needed_rounds
    from gossamer.report.tables import stdout_console

    with prefixed("--samples", ValueError):
        count = parse_count(samples)
    plan = needed_rounds(count, workers)
    if json:
        print_json(_as_json(plan))
        return
    console = stdout_console()
    console.print(_table(plan))
    for line in _conclusions(plan):
        console.print(line, soft_wrap=True)


def _as_json(plan: RoundPlan) -> dict[str, Any]:
    rows = [{**asdict(need), "is_possible": need.is_possible} for need in plan.needs]
    return {
        "schema_version": 1,
        "samples": plan.samples,
        "workers": plan.workers,
        "fewest_rounds": plan.needs[0].method,
        "crossover_workers": plan.crossover_workers,
        "asgd_over_mixvr": plan.asgd_over_mixvr,
        "rows": rows,
    }


def _table(plan: RoundPlan) -> Table:
    from gossamer.report.tables import plain_table

    title = f"N = {format_count(plan.samples)} samples, M = {plan.workers} workers"
    averaged = "model vectors\naveraged"
    headings = ("method", "R_min", "rounds", "samples a round\nand worker", averaged)
    rows = []
    for need in plan.needs:
        samples = format_count(need.samples_per_round) if need.is_possible else "none left"
        counts = (_rounded(need.rounds), samples, _rounded(need.vectors))
        rows.append((need.method, need.formula, *counts))
    return plain_table(title, headings, rows, texts=(0, 1))


def _conclusions(plan: RoundPlan) -> list[str]:
    ratio = plan.asgd_over_mixvr
    crossover = plan.crossover_workers
    lines = [
        f"Fewest rounds: {plan.needs[0].method}. Crossover M = N^(1/4) = {crossover:.4g}: with "
        f"fewer workers local_mixvr needs fewer rounds than minibatch_asgd, with more it needs "
        f"more."
    ]
    if ratio >= 1:
        lines.append(f"Here minibatch_asgd needs {ratio:.4g} times the rounds of local_mixvr.")
    else:
        lines.append(f"Here local_mixvr needs {1 / ratio:.4g} times the rounds of minibatch_asgd.")
    lines.append(
        "A round of local_mixvr averages three vectors (w, x and d), one of minibatch_asgd one: "
        f"the bytes are equal at M = N^(1/4) / 3 = {crossover / 3:.4g}."
    )
    return lines


def _rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.4g}"
