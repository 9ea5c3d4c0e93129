"""Four sites on the links of rented machines, beside the program alone.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/slow_links.py [TASK ...]

The options and the *share* are those of `table.py`. The first table has the default method on two
links, and the others have harder cases. The first seed chooses the rates.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from results import RESULTS
from runs import DEFAULT, Run
from table import OUTCOME, Cells, option_parser, outcome, parse_with, print_head, print_row

from tasks import VOCABULARY, WIDE

LINKS = {"C": "1 Gbit/s", "F": "200 Mbit/s"}
_HARD_TASK = Run("bert_w128", 4, DEFAULT, rate=1.0)
HARD = {
    "SGD": replace(_HARD_TASK, task="cnn_sgd_128", case="F"),
    "other classes at each site": replace(_HARD_TASK, case="own data on F"),
    "batch whole": replace(_HARD_TASK, case="whole batch on F"),
    "a site of half the speed": replace(_HARD_TASK, case="slow site on F"),
    "a site is killed": replace(_HARD_TASK, case="killed site on F"),
    "the syncer is killed": replace(_HARD_TASK, case="killed syncer on F"),
}
GANS = replace(_HARD_TASK, task="gans", case="constant on F")


def _runs(cells: Cells, names: Sequence[str]) -> Iterator[tuple[str, Run]]:
    for name in (name for name in names if name in WIDE | VOCABULARY):
        rate = cells.results.best_rate(name, cells.seeds[:1])
        for link, label in LINKS.items():
            yield label, Run(name, 4, DEFAULT, rate=rate, case=link)


def print_runs(cells: Cells, heading: str, runs: Iterable[tuple[str, Run]]) -> None:
    print_head("task", heading, *OUTCOME, "**share**", "moved", "forgot")
    for label, run in runs:
        share = cells.text(cells.share, run)
        ratios = [cells.text(cells.ratio(key), run, 2) for key in ("moved", "forgot")]
        print_row(run.task, label, *outcome(cells, run), share, *ratios)


def print_gans(cells: Cells) -> None:
    print_head("24 small GANs", "one machine", "four sites at 200 Mbit/s")
    runs = cells.alone(GANS), GANS
    print_row("distance from the data", *(cells.text(cells.value, run, 2) for run in runs))


def main() -> None:
    parser = option_parser(__doc__, [*WIDE, HARD["SGD"].task, GANS.task])
    parser.set_defaults(results=RESULTS.with_name("slow_links.jsonl"))
    cells, options = parse_with(parser)
    names = options.tasks
    print_runs(cells, "link", _runs(cells, names))
    hard = [(label, run) for label, run in HARD.items() if run.task in names]
    print_runs(cells, "case at 200 Mbit/s", hard)
    if GANS.task in names:
        print_gans(cells)


if __name__ == "__main__":
    main()
