"""The loss where slower workers get smaller batches, beside that with equal ones.

    python benchmarks/papers/unequal_batches.py --seeds 5 --out batches.jsonl

All runs train on the same number of tokens in each step; only the workers' shares differ. Finished
runs are in the file, and are not repeated.
"""

import argparse
import itertools
import json
import statistics
import sys
from pathlib import Path

import gossamer as gm
from gossamer.report.over_seeds import SeedMean

SIZES = {"equal": (8, 8, 8, 8), "up to 4 to 1": (16, 8, 4, 4), "up to 11 to 1": (22, 6, 2, 2)}
METHODS = {
    "diloco": gm.DiLoCo(inner_steps=20),
    "GlobalM1": gm.build_method("GlobalM1", {"inner_steps": 20}),
    "gasloc": gm.GASLoC(inner_steps=20),
}


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare equal with unequal batches.")
    parser.add_argument("--seeds", type=int, default=5, help="runs of each kind")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--rounds", type=int, default=20, help="rounds of each run")
    parser.add_argument("--out", type=Path, default=Path("batches.jsonl"), help="the results")
    asked = parser.parse_args()
    lines = asked.out.read_text().splitlines() if asked.out.exists() else []
    losses = {(r["method"], r["sizes"], r["seed"]): r["eval_loss"] for r in map(json.loads, lines)}
    for seed, method, sizes in itertools.product(range(asked.seeds), asked.methods, SIZES):
        if (method, sizes, seed) not in losses:
            loss = final_loss(method, sizes, seed, asked.rounds)
            losses[method, sizes, seed] = loss
            with asked.out.open("a") as file:
                row = {"method": method, "sizes": sizes, "seed": seed, "eval_loss": loss}
                file.write(json.dumps(row) + "\n")
            print(f"{method}, {sizes}, seed {seed}: {loss:.4f}", file=sys.stderr)
    print("mean loss, and its difference to equal batches with half of the 95 % interval")
    for method, sizes in itertools.product(asked.methods, SIZES):
        found = [losses[method, sizes, seed] for seed in range(asked.seeds)]
        paired = SeedMean.of([loss - losses[method, "equal", s] for s, loss in enumerate(found)])
        half = f" ± {paired.half:.3f}" if len(found) > 1 else ""
        print(f"{method:10} {sizes:14} {statistics.fmean(found):.3f} {paired.mean:+.3f}{half}")


def final_loss(method: str, sizes: str, seed: int, rounds: int) -> float:
    """Return the averaged model's loss at the end of a run."""
    batches = SIZES[sizes]
    loss: float = gm.simulate(
        method=METHODS[method], workers=4, rounds=rounds, seed=seed,
        task=gm.TextTask(model="llama-nano", batch_size=max(batches), sequence_length=64),
        training=gm.Training(learning_rate=4e-3, batch_sizes=batches, workers=4),
        measure=gm.Measure(every=0),
    ).summary["eval_loss"]  # fmt: skip
    return loss


if __name__ == "__main__":
    main()
