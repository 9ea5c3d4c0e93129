"""The default preset against hand-chosen methods, simulated: the time to one site's final loss.

    python benchmarks/default_method.py

The texts are those of outer_sweep.py. The rivals get int8 and `outer = "auto"`, and all the inner
learning rate that is best for one site. A run ends when it reaches the target, or has taken as long
as one site. Runs that the file of results holds are not repeated.
"""

from __future__ import annotations

import argparse
import json
import math
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import pairwise, product
from pathlib import Path
from statistics import mean
from typing import Any

import outer_sweep
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.errors import Interrupted
from gossamer.sim.listener import NullListener, StopFlag

STEPS = 600  # of one second each
PRETRAINING_STEPS, BATCH, CONTEXT = 3000, 64, 6
PARAMETERS = 10**8  # for the times of transfers
LINKS = {"fast": 1, "slow": 30}  # steps in which a link carries the model in fp32
RATES = (0.002, 0.004, 0.008, 0.016, 0.032)
TUNING_SEED = 9
MANY_SITES = 8  # from which spread syncers are tried
PRESET = "recommended"
# A user's choices of method and H: short rounds on fast links, overlap or long ones on slow links.
CHOICES = {
    "fast": {
        "diloco": (10, 30),
        "decoupled_diloco": (10, 30),
        "factored_gossip": (10,),
        "gasloc": (10,),
    },
    "slow": {
        "diloco": (60,),
        "decoupled_diloco": (30, 60),
        "factored_gossip": (30,),
        "GlobalM1": (30,),
    },
}


@dataclass(frozen=True)
class Text:
    """An MLP that predicts the next character, trained from scratch or fine-tuned."""

    kind: str
    seed: int

    def build(self) -> nn.Module:
        characters = outer_sweep.VOCABULARY
        layers = nn.Linear(CONTEXT * 16, 96), nn.ReLU(), nn.Linear(96, characters)
        model = nn.Sequential(nn.Embedding(characters, 16), nn.Flatten(), *layers)
        if self.kind == "fine-tuning":
            model.load_state_dict(pretrained())
        return model

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return nn.functional.cross_entropy(model(batch[:, :-1]), batch[:, -1])

    def train_batch(self, worker: int, step: int) -> Tensor:
        return batches(self, worker)[step]

    def eval_batches(self) -> list[Tensor]:
        return [windows(self.kind)[1][::3]]


@cache
def windows(kind: str) -> list[Tensor]:
    """Return the training examples and the held-out ones."""
    return [rows.unfold(1, CONTEXT + 1, 1).flatten(0, 1) for rows in outer_sweep.sequences(kind)]


@cache
def batches(task: Text, worker: int) -> Tensor:
    rows, generator = windows(task.kind)[0], torch.Generator().manual_seed(100 * task.seed + worker)
    return rows[torch.randint(len(rows), (PRETRAINING_STEPS, BATCH), generator=generator)]


@cache
def pretrained() -> dict[str, Tensor]:
    method, task = gm.LocalSGD(inner_steps=PRETRAINING_STEPS), Text("scratch", TUNING_SEED)
    return gm.simulate(method=method, task=task, workers=1, rounds=1).averaged


class Curve(NullListener):
    """The held-out losses of a run by time, which stops the run when its result is known."""

    def __init__(self, target: float) -> None:
        self.target, self.stop = target, StopFlag()
        self.points: list[tuple[float, float]] = []

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "measure":
            self.points.append((fields["time_s"], fields["eval_loss"]))
            if fields["eval_loss"] <= self.target or fields["time_s"] > STEPS:
                self.stop.request()

    def time_to_target(self) -> float | None:
        if self.points[0][1] <= self.target:
            return self.points[0][0]
        for (before_s, before), (after_s, after) in pairwise(self.points):
            if after <= self.target:
                return after_s - (after_s - before_s) * (self.target - after) / (before - after)
        return None


def training(sites: int, inner_steps: int, rate: float) -> gm.Training:
    rounds = STEPS // inner_steps
    return gm.Training(workers=sites, rounds=rounds, learning_rate=rate, warmup_steps=STEPS // 20)


@cache
def alone(task: Text, rate: float) -> float:
    method = gm.LocalSGD(inner_steps=STEPS)
    run = gm.simulate(method=method, task=task, seed=task.seed, training=training(1, STEPS, rate))
    return run.summary["eval_loss"]


def method_of(words: str) -> gm.Method:
    name, _, given = words.partition(":")
    values = {} if name == PRESET else {"codec": "int8", "outer": "auto"}
    if name == "decoupled_diloco":
        values["codec_down"] = "int8"
    pairs = (setting.split("=") for setting in given.split(",") if setting)
    return gm.build_method(name, values | {k: int(v) if v.isdigit() else v for k, v in pairs})


def speed_up(task: str, sites: int, links: str, method: str, seed: int) -> float:
    """Return one site's time over that of the run; 0 if it does not reach the target."""
    rate = min(RATES, key=lambda rate: alone(Text(task, TUNING_SEED), rate))
    built, curve = method_of(method), Curve(alone(Text(task, seed), rate))
    bandwidth = 32 * PARAMETERS / LINKS[links]
    # As on site 0's link, which carries the other sites' data, but not site 0's own.
    syncer = {"worker": sites, "bandwidth": f"{bandwidth * sites / (sites - 1)}bit/s"}
    own_links = [] if built.spreads_syncers else [syncer] * built.num_syncers
    with suppress(Interrupted):
        gm.simulate(
            method=built,
            task=Text(task, seed),
            seed=seed,
            training=training(sites, built.inner_steps, rate),
            network=gm.Network(bandwidth=f"{bandwidth}bit/s", latency="20ms", workers=own_links),
            timing=gm.Timing(step_time="1s", parameters=PARAMETERS, payload_dtype="fp32"),
            measure=gm.Measure(every=math.ceil(30 / built.inner_steps)),
            listener=curve,
            stop=curve.stop,
        )
    return round(STEPS / (curve.time_to_target() or math.inf), 3)


def stored(results: Path, key: dict[str, Any]) -> float:
    """Return a run's speed-up from the file, to which a new one is added."""
    for row in map(json.loads, results.read_text().splitlines()):
        if key.items() <= row.items():
            return row["speed_up"]
    found = speed_up(**key)
    with results.open("a") as file:
        print(json.dumps(key | {"speed_up": found}), file=file)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    default = Path(__file__).parent / "results" / "default_method.jsonl"
    parser.add_argument("--results", type=Path, default=default)
    parser.add_argument("--methods", nargs="+", help=f"to compare with {PRESET}")
    parser.add_argument("--tasks", nargs="+", default=outer_sweep.TASKS)
    parser.add_argument("--sites", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    options.results.touch()
    pretrained()  # simulations cannot be nested
    print(
        "| task | sites | links | speed-up (seeds) | best other | its speed-up | time / its time |"
    )
    print("|---|--:|---|---|---|--:|--:|")
    for task, sites, links in product(options.tasks, options.sites, LINKS):
        cell = {"task": task, "sites": sites, "links": links}
        chosen = [f"{name}:inner_steps={h}" for name, hs in CHOICES[links].items() for h in hs]
        presets = {"": PRESET}
        if links == "slow" and sites >= MANY_SITES:
            presets[", spread syncers"] = f"{PRESET}:syncers={sites},syncers_at=sites"
        others = options.methods or chosen
        found = {
            name: [
                stored(options.results, cell | {"method": name, "seed": s}) for s in options.seeds
            ]
            for name in (*presets.values(), *others)
        }
        best, name = max((mean(found[name]), name) for name in others)
        for label, preset in presets.items():
            own = found[preset]
            print(
                f"| {task} | {sites} | {links}{label} | {mean(own):.2f} ({min(own):.2f} to "
                f"{max(own):.2f}) | `{name}` | {best:.2f} | {best / (mean(own) or math.nan):.2f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
