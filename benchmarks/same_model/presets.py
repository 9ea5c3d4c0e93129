"""The gossip presets on slow links, beside the program alone.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/presets.py [TASK ...]

The options and the *share* are those of `table.py`. The speed includes the final average.
"""

from __future__ import annotations

from itertools import product

from runs import Run
from slow_links import LINKS
from table import PRESETS, parse_options, print_head, print_row


def main() -> None:
    cells, names = parse_options(__doc__, ["bert_w128", "long_w128"])
    print_head("task", "link", "preset", "steps between averages", "speed", "**share**")
    for name, link, preset in product(names, LINKS, PRESETS):
        run = Run(name, 4, preset, rate=cells.results.best_rate(name, cells.seeds), case=link)
        share = cells.text(cells.share, run)
        if share:
            interval = cells.text(lambda each: cells.value(each, "interval"), run)
            speed = cells.text(cells.speed, run, 1)
            print_row(name, LINKS[link], f"`{preset}`", interval, speed, share)


if __name__ == "__main__":
    main()
