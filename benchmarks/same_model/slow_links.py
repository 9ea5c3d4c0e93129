"""Four sites on the links of rented machines, beside the program alone.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/slow_links.py [TASK ...]

The options and the *share* are those of `table.py`. The first table has the default method. The
second compares it with the rules of release 0.8.0. The third has harder cases, at 200 Mbit/s.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from runs import DEFAULT, FORMER, Run
from table import Cells, parse_options, print_head, print_row

from tasks import WIDE

LINKS = {"C": "1 Gbit/s", "F": "200 Mbit/s"}
HARD_TASK = "bert_w128"
HARD = "slow site", "own data", "killed site", "killed syncer"


def _runs(cells: Cells, names: Sequence[str]) -> Iterator[Run]:
    for name in names:
        rate = cells.results.best_rate(name, cells.seeds)
        for link in LINKS:
            yield Run(name, 4, DEFAULT, rate=rate, case=link)


def print_default(cells: Cells, names: Sequence[str]) -> None:
    columns = "steps between merges", "speed", "loss", "one machine's", "**share**"
    print_head("task", "link", *columns, "moved", "forgot")
    for run in _runs(cells, names):
        interval = cells.text(lambda each: cells.value(each, "interval"), run)
        speed = cells.text(cells.speed, run, 1)
        losses = [cells.text(cells.value, each, 3) for each in (run, cells.alone(run))]
        share = cells.text(cells.share, run)
        ratios = [cells.text(cells.ratio(key), run, 2) for key in ("moved", "forgot")]
        print_row(run.task, LINKS[run.case], interval, speed, *losses, share, *ratios)


def _print_comparison(cells: Cells, heading: str, runs: Iterable[tuple[str, Run]]) -> None:
    print_head("task", heading, "**default**", "speed", f'`began_with = "{FORMER}"`', "speed")
    for label, run in runs:
        row = []
        for other in run, replace(run, method=FORMER):
            row += cells.text(cells.share, other), cells.text(cells.speed, other, 1)
        if any(row):
            print_row(run.task, label, *row)


def print_alternatives(cells: Cells, names: Sequence[str]) -> None:
    _print_comparison(cells, "link", ((LINKS[run.case], run) for run in _runs(cells, names)))
    hard = [(case, Run(HARD_TASK, 4, DEFAULT, rate=1.0, case=f"{case} on F")) for case in HARD]
    _print_comparison(cells, "case at 200 Mbit/s", hard if HARD_TASK in names else [])


def main() -> None:
    cells, names = parse_options(__doc__, list(WIDE))
    print_default(cells, names)
    print_alternatives(cells, names)


if __name__ == "__main__":
    main()
