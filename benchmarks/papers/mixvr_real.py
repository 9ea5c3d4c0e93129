"""The rounds that Local MixVR and accelerated minibatch SGD need between real processes.

    python benchmarks/papers/mixvr_real.py runs/convex

Four sites share a fixed budget of N samples, so more rounds are shorter ones. The target is the
excess loss 0.1 |w*| sigma / sqrt(N), as in `benchmarks/papers/mixvr_fit.py`. For 1, 2, 4, ...
rounds each method gets the same number of trials in the simulator, and its best one is run on three
new seeds. The first number of rounds whose mean reaches the target is then run between real
processes. Local SGD, the simplest method with local steps, is only simulated, at Local MixVR's
number of rounds.
"""

import json
import math
import sys
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import mean
from typing import Any

import torch
from mixvr_site import BATCH_SIZE, Trial, make_task
from real_sites import sites_on

import gossamer as gm
from gossamer.errors import NonFiniteError, RunFailed
from gossamer.sim.listener import NullListener

SITES = 4
MBIT = 100.0
STEPS = 256  # of each site in the whole run
SAMPLES = SITES * STEPS * BATCH_SIZE
TARGET = 0.1 * make_task(0).distance * make_task(0).noise_at_optimum / math.sqrt(SAMPLES)
ROUNDS = (1, 2, 4, 8, 16, 32, 64)
RATES = (0.125, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0)
TUNING_SEEDS, SEEDS = (100, 101), (0, 1, 2)
CONSTANT, COSINE = 1.0, 0.1  # values of `Trial.final_share`
VARIANTS: dict[str, list[tuple[dict[str, Any], float]]] = {
    "local_mixvr-stable": [({}, CONSTANT), ({}, COSINE)],
    "minibatch_asgd": [({"form": "ac_sa"}, CONSTANT), ({"form": "nesterov"}, COSINE)],
    "local_sgd": [({}, CONSTANT), ({}, COSINE)],
}


def rounds_of(trial: Trial) -> int:
    return STEPS // int(trial.settings["inner_steps"])


def simulated(trial: Trial, seed: int) -> float:
    """Return a trial's excess loss in the simulator; infinity if it diverges."""
    task = make_task(seed)
    training = gm.Training(
        optimizer="sgd",
        learning_rate=trial.learning_rate,
        schedule="cosine",
        final_learning_rate=trial.final_share,
        warmup_steps=0,
        clip_norm=0,
        weight_decay=0,
    )
    try:
        result = gm.simulate(
            method=gm.build_method(trial.method, trial.settings),
            task=task,
            training=training,
            workers=SITES,
            rounds=rounds_of(trial),
            seed=seed,
            measure=gm.Measure(every=0),
            listener=NullListener(),
        )
    except NonFiniteError, RunFailed:
        return math.inf
    return float(task.excess_loss(result.parameters.mean(dim=0)))


def tuned(method: str, rounds: int) -> Trial:
    """Return the method's best trial on the tuning seeds."""
    trials = [
        Trial(method, {"inner_steps": STEPS // rounds, **settings}, rate, final_share)
        for settings, final_share in VARIANTS[method]
        for rate in RATES
    ]
    return min(trials, key=lambda trial: sum(simulated(trial, seed) for seed in TUNING_SEEDS))


def fewest_rounds(method: str, candidates: Sequence[int]) -> tuple[Trial, list[float]]:
    """Return the first tuned trial that reaches the target, or else the last, and its losses."""
    for rounds in candidates:
        trial = tuned(method, rounds)
        losses = [simulated(trial, seed) for seed in SEEDS]
        print(f"{method}, {rounds} rounds, {chosen(trial)}: {shown(losses)}", file=sys.stderr)
        if mean(losses) <= TARGET:
            break
    return trial, losses


def real(trial: Trial, folder: Path) -> float:
    """Return a trial's excess loss between real processes, at the worst site."""
    settings = ",".join(f"{key}={value}" for key, value in trial.settings.items())
    flags = ["--method", f"{trial.method}:{settings}", "--workers", str(SITES)]
    program = [str(Path(__file__).resolve().with_name("mixvr_site.py")), json.dumps(asdict(trial))]
    with sites_on([MBIT] * SITES, folder) as sites:
        sites.start_coordinator([*flags, "--rounds", str(rounds_of(trial))])
        for index in range(SITES):
            sites.start_site(index, program)
        sites.wait()
    return max(float((folder / f"excess-{index}.txt").read_text()) for index in range(SITES))


def chosen(trial: Trial) -> str:
    schedule = "constant" if trial.final_share == CONSTANT else "cosine"
    return f"{trial.learning_rate:g} {schedule} {trial.settings.get('form', '')}".strip()


def shown(losses: Sequence[float]) -> str:
    """Return the mean and each seed's loss, as multiples of the target."""
    return f"{mean(losses) / TARGET:.2f} ({', '.join(f'{loss / TARGET:.2f}' for loss in losses)})"


def table(folder: Path) -> str:
    """Tune and run the methods, with their files in `folder`, and return a Markdown table."""
    lines = [
        f"Rounds to an excess loss of {TARGET:.1e} with {SAMPLES} samples. Losses are multiples of "
        f"that target: the mean, and each seed.\n",
        "| method | rounds | loss, real processes | loss, simulated | learning rate |",
        "|---|---|---|---|---|",
    ]
    found = {name: fewest_rounds(name, ROUNDS) for name in ("local_mixvr-stable", "minibatch_asgd")}
    found["local_sgd"] = fewest_rounds("local_sgd", [rounds_of(found["local_mixvr-stable"][0])])
    for method, (trial, predicted) in found.items():
        losses, measured = predicted, "not run"
        if method != "local_sgd":
            losses = [real(replace(trial, seed=s), folder / f"{method}-{s}") for s in SEEDS]
            measured = shown(losses)
        rounds = f"{'' if mean(losses) <= TARGET else 'not with '}{rounds_of(trial)}"
        lines.append(
            f"| `{method}` | {rounds} | {measured} | {shown(predicted)} | {chosen(trial)} |"
        )
    return "\n".join(lines)


if __name__ == "__main__":
    torch.set_num_threads(1)
    print(table(Path(sys.argv[1])))
