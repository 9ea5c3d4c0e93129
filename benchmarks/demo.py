"""Tunes the rows of `gossamer demo`, and prints its `RATES`.

    python benchmarks/demo.py --set train.compile=true

The demo trains as the recipe `paper-text-long` does, so each row is tuned as in the papers' tables,
whose finished runs it shares: six trials with one seed. The worker alone is tuned for its own
length. The same command continues a stopped one.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

from gossamer.lab.experiments.demo import ALONE_LONGER, RATES
from gossamer.lab.reproduce import findings
from gossamer.lab.reproduce.findings import Order
from gossamer.lab.reproduce.results import Results
from gossamer.lab.reproduce.tuned import Contender, TunedComparison
from gossamer.recipe.loading import load_recipe, with_changes
from gossamer.report.comparison import ALONE

RESULTS = Path(__file__).parent / "results"
SEEDS = 3


def tuned_rates(label: str, changes: Sequence[str], results: Results) -> tuple[float, ...]:
    """Return the best trial of a row, as in `RATES`, after simulating the missing runs."""
    recipe = load_recipe(Path(findings.RECIPE), changes)
    contender = Contender(label, label, findings.OUTER)
    if label == ALONE:  # a longer run is best with a lower rate
        longer = f"train.rounds={ALONE_LONGER * recipe.train.rounds}"
        recipe = with_changes(recipe, [longer, "train.learning_rate=2e-3", "measure.every=0"])
        contender = findings.ALONE
    comparison = TunedComparison(recipe, [contender], results, tuning_seeds=1, seeds=SEEDS)
    Order(results, num_together=1).finish(comparison)
    (best,) = comparison.standings()
    outer = [float(one.partition("=")[2]) for one in best.outer.split(",") if one]
    return (best.learning_rate, *outer)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument("--tries", type=Path, default=RESULTS / "papers.jsonl")
    options = parser.parse_args()
    rates = {label: tuned_rates(label, options.set, Results(options.tries)) for label in RATES}
    print(f"RATES of gossamer.lab.experiments.demo: {rates}", flush=True)


if __name__ == "__main__":
    main()
