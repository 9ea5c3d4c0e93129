"""The default method by sites and links: neither more sites nor a faster link should do harm.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/sweep.py [TASK ...]

The options and the *share* are those of `table.py`. Each run is stored when it ends, so the same
command continues a sweep. The lines below a table name the cells that break either rule.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import combinations

from results import SEEDS
from runs import DEFAULT, MEGABITS, Run, Score
from slow_links import LINKS as SLOW_LINKS
from table import OUTCOME, Cells, Figure, option_parser, outcome, parse_with, print_head, print_row
from time_to_loss import LENGTHS, time_to_loss

from tasks import QUICK, WIDE

SITES = (2, 4, 8)
LINKS = (100, 200, 1000, 2000, 10_000)


def on_link(run: Run, megabits: int) -> Run:
    """Return the run on such links, under its name in `slow_links.py` if it has one there."""
    run = replace(run, case=f"{megabits}{MEGABITS}")
    named = (replace(run, case=case) for case in SLOW_LINKS)
    return next((other for other in named if other.job == run.job), run)


def link_of(run: Run) -> str:
    return f"{run.job.bits_per_s / 1e6:g}{MEGABITS}"


def speed_to_loss(cells: Cells, run: Run) -> float | None:
    """Return one machine's time, divided by the time in which the sites reach its final loss."""
    alone, half, sites = map(cells.results.score, (cells.alone(run), cells.alone(run, 0.5), run))
    if alone is None or half is None or sites is None:
        return None
    # Runs are not worth their time if they would be too short even at one machine's pace.
    doublings = (sites["loss"] - alone["loss"]) / (half["loss"] - alone["loss"])
    stored = replace(cells.results, trains=False)

    def score_at(epochs: float) -> Score | None:
        is_too_short = 0 < math.log2(epochs) < doublings and epochs < LENGTHS[-1]
        return (stored if is_too_short else cells.results).score(replace(run, epochs=epochs))

    seconds = time_to_loss(score_at, alone["loss"])
    return None if seconds is None else alone["steps"] * run.job.step_s / seconds


def reversals(figure: Figure, runs: Sequence[Run], seeds: Sequence[int]) -> Iterator[str]:
    """Name the pairs of runs in which a figure that should rise falls, beyond the seeds' spread."""

    def values(run: Run) -> list[float]:
        found = (figure(replace(run, seed=seed)) for seed in seeds)
        return [value for value in found if value is not None]

    for lesser, greater in combinations(runs, 2):
        if values(lesser) and values(greater) and max(values(greater)) < min(values(lesser)):
            yield " than ".join(f"{run.sites} sites at {link_of(run)}" for run in (greater, lesser))


def print_sweep(cells: Cells, by_sites: list[list[Run]], to_loss: Figure) -> None:
    """Print a table of runs, which are given by sites and then by link, in rising order."""
    print_head("task", "sites", "link", "interval", *OUTCOME, "**share**", "speed to that loss")
    for run in (run for runs in by_sites for run in runs):
        interval = cells.text(partial(cells.value, key="interval"), run)
        if interval:
            figures = cells.text(cells.share, run), cells.text(to_loss, run, 1)
            print_row(run.task, run.sites, link_of(run), interval, *outcome(cells, run), *figures)
    print()
    for runs in by_sites:
        for pair in reversals(cells.share, runs, cells.seeds):
            print(f"A worse loss with {pair}.")
    for runs in zip(*by_sites, strict=True):
        for pair in reversals(to_loss, runs, cells.seeds):
            print(f"A longer time to one machine's loss with {pair}.")


def main() -> None:
    parser = option_parser(__doc__, ["bert_w128", "scratch_w128"])
    parser.add_argument("--sites", type=int, nargs="+", default=SITES)
    parser.add_argument("--links", type=int, nargs="+", default=LINKS, help="in Mbit/s")
    parser.add_argument("--no-search", action="store_true", help="add no runs of other lengths")
    cells, options = parse_with(parser)
    searched = cells
    if options.no_search:
        searched = replace(cells, results=replace(cells.results, trains=False))
    for name in options.tasks:
        rate = cells.results.best_rate(name, [0] if name in WIDE | QUICK else SEEDS)
        by_sites = [
            [on_link(Run(name, sites, DEFAULT, rate=rate), link) for link in sorted(options.links)]
            for sites in sorted(options.sites)
        ]
        print_sweep(cells, by_sites, partial(speed_to_loss, searched))


if __name__ == "__main__":
    main()
