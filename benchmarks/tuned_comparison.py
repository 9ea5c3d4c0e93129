"""Compares methods that are tuned alike, with fresh seeds and confidence intervals.

    python benchmarks/tuned_comparison.py demo --set run.batched=true --method diloco \
        --method gasloc:topology=random_pairs --method local_dadam --out tuned.jsonl

    python benchmarks/tuned_comparison.py llama --device cuda --method diloco --method gasloc \
        --outer outer_learning_rate=0.9,outer_momentum=0.6 \
        --outer outer_learning_rate=1.0,outer_momentum=0.2@3

Any recipe will do, of any size; its learning rate is where the search begins. `--outer` gives outer
settings to choose from to the methods that have them, and after an @ by how many factors of 1.3 the
learning rate that suits them is expected to be larger. What is in the file already is not run
again. `gossamer reproduce` does the same for the papers' own tables.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from gossamer.commands.reproduce import Pace
from gossamer.experiments.pool import print_findings
from gossamer.experiments.single import stopping_on_signals
from gossamer.methods import find_method
from gossamer.recipe.loading import load_recipe
from gossamer.reproduce.findings import findings_of
from gossamer.reproduce.tuned import Contender, Results, TunedComparison, run_comparison


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("recipe", type=Path)
    parser.add_argument("--method", action="append", required=True, help="NAME[:KEY=VALUE,...]")
    parser.add_argument("--outer", action="append", default=[], help="KEY=VALUE,...[@FACTORS]")
    parser.add_argument("--set", action="append", default=[], help="KEY=VALUE in the recipe")
    parser.add_argument("--device", default="auto", help="cpu, cuda, ...")
    parser.add_argument("--metric", choices=["eval_loss", "eval_accuracy"], default="eval_loss")
    parser.add_argument("--out", type=Path, default=Path("tuned_comparison.jsonl"))
    parser.add_argument("--tries", type=int, default=6, help="of each method")
    parser.add_argument("--tuning-seeds", type=int, default=3, help="with which each try is made")
    parser.add_argument("--seeds", type=int, default=5, help="fresh ones for the best try")
    parser.add_argument("--together", type=int, default=12, help="runs in a pass, if run.batched")
    given = parser.parse_args()
    recipe = load_recipe(given.recipe, [*given.set, f"train.device={given.device}"])
    outer = tuple(
        (settings, int(factors or 0))
        for settings, _, factors in (text.partition("@") for text in given.outer)
    )
    contenders = []
    for written in given.method:
        kind, _ = find_method(written.partition(":")[0])
        choices = outer if outer and "outer_momentum" in kind.model_fields else (("", 0),)
        contenders.append(Contender(written, written, choices))
    comparison = TunedComparison(
        recipe,
        contenders,
        Results(given.out),
        metric=given.metric,
        num_tries=given.tries,
        tuning_seeds=given.tuning_seeds,
        seeds=given.seeds,
    )
    with stopping_on_signals() as stop:
        run_comparison(comparison, given.together, stop, Pace().show)
    print_findings([findings_of(comparison, str(given.recipe))])


if __name__ == "__main__":
    main()
