"""What sites lose that go on with a fresh AdamW, with and without a warm-up.

    python benchmarks/fresh_optimizer.py --seeds 2 --rate 5e-3

Two simulated sites train a tiny language model with the default method, at a constant rate. Their
optimizers are reset after `RESET` steps, and nothing else changes. The table has the held-out loss
of the merged model so many steps later, less that of the undisturbed run.
"""

import argparse
from collections import Counter
from pathlib import Path
from statistics import mean
from unittest.mock import patch

from gossamer.recipe.loading import load_recipe, variant
from gossamer.recipe.validation import prepare
from gossamer.sim.simulate import simulate
from gossamer.training.optimizers.inner import InnerOptimizer

RESET = 210
ROUND = 30
LATER = (30, 90)
CASES = {  # the sites that are reset, and the steps of their warm-up
    "one site": (1, 1),
    "both sites": (2, 1),
    "both, with a warm-up of 20 steps": (2, 20),
}


def losses(seed: int, rate: float, sites: int, warm_up: int) -> list[float]:
    steps = Counter[InnerOptimizer]()
    fresh: list[InnerOptimizer] = []
    take_step = InnerOptimizer.step

    def step(optimizer: InnerOptimizer, learning_rate: float) -> None:
        steps[optimizer] += 1
        since = steps[optimizer] - RESET
        if since == 1 and len(fresh) < sites:
            fresh.append(optimizer)
            optimizer.load_state_tensors({})
        if optimizer in fresh:
            learning_rate *= min(1, since / warm_up)
        take_step(optimizer, learning_rate)

    changes = (
        f"seed={seed} train.workers=2 train.batch_size=8 train.schedule=constant "
        f"train.learning_rate={rate} train.rounds={(RESET + LATER[-1]) // ROUND} "
        f"measure.every=1 run.batched=false"
    )
    recipe = variant(load_recipe(Path("paper-text"), changes.split()), "recommended:")
    with patch.object(InnerOptimizer, "step", step):
        result = simulate(**prepare(recipe).arguments())
    assert len(fresh) == sites
    by_round = {e["round"]: e["eval_loss"] for e in result.history if e["kind"] == "measure"}
    return [by_round[(RESET + later) // ROUND] for later in LATER]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--rate", type=float, default=5e-3)
    given = parser.parse_args()
    calm = [losses(seed, given.rate, 0, 1) for seed in range(given.seeds)]
    print("| fresh optimizer |", " | ".join(f"after {steps} steps" for steps in LATER), "|")
    print_row("none: the loss itself", calm, "")
    for name, case in CASES.items():
        pairs = (
            zip(losses(seed, given.rate, *case), own, strict=True) for seed, own in enumerate(calm)
        )
        print_row(name, [[loss - base for loss, base in run] for run in pairs], "+")


def print_row(name: str, runs: list[list[float]], sign: str) -> None:
    """Print the mean over the seeds, with half their range."""
    columns = zip(*runs, strict=True)
    cells = (f"{mean(own):{sign}.3f} ± {(max(own) - min(own)) / 2:.3f}" for own in columns)
    print(f"| {name} |", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()
