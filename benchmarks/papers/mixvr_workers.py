"""How many rounds each method needs to reach the optimal statistical rate, as the workers grow.

    python benchmarks/papers/mixvr_workers.py mixvr_workers.jsonl

The problem, the loops and the target are those of `mixvr_rounds.py` and `mixvr_fit.py`. Here the
samples are fixed, and so many workers share them that one round is not enough. By the theory Local
MixVR needs a number of rounds that is proportional to M. What the file lacks is measured first.
"""

import argparse
import math
from pathlib import Path

import torch
from mixvr_fit import Curve, load, losses, rounds_needed, slope
from mixvr_rounds import measure

SAMPLES = 2**16
WORKERS = (8, 16, 32, 64, 128, 256, 512)
METHODS = ("local_mixvr", "minibatch_asgd", "minibatch_sgd")
SEEDS = range(16)
TARGET = 0.1 / math.sqrt(SAMPLES)
STEPS_MIN = 2  # of a round; Local MixVR needs a local step and a common one


def curve_of(file: Path, method: str, workers: int) -> Curve:
    """Return the losses by R, which is doubled until the target is reached."""
    scale = 8 if method == "local_mixvr" else 1  # its best step grows with M, beyond the usual ones
    rounds = 1
    while True:
        curve = load([file])[method, workers][SAMPLES] if file.exists() else {}
        is_reached = math.isfinite(rounds_needed(losses(curve), TARGET))
        if is_reached or rounds * workers * STEPS_MIN > SAMPLES or rounds > 256:
            return curve
        if rounds not in curve:
            measure(method, SAMPLES, workers, [rounds], seeds=SEEDS, out=file, scale=scale)
        rounds *= 2


def main() -> None:
    torch.set_num_threads(1)
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("file", type=Path)
    file = parser.parse_args().file
    lines = [f"| method | {' | '.join(f'M = {m}' for m in WORKERS)} | exponent of M |"]
    lines.append("|---" * (len(WORKERS) + 2) + "|")
    for method in METHODS:
        needed = {m: rounds_needed(losses(curve_of(file, method, m)), TARGET) for m in WORKERS}
        cells = [f"{rounds:.1f}" if math.isfinite(rounds) else "-" for rounds in needed.values()]
        # Where one round is enough, the need is not known: it may be far less.
        exponent, half = slope({m: rounds for m, rounds in needed.items() if rounds > 1})
        lines.append(f"| `{method}` | {' | '.join(cells)} | {exponent:.2f} ± {half:.2f} |")
    print("\n".join(lines))


if __name__ == "__main__":
    main()
