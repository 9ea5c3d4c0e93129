"""A task on simulated sites, with the examples and the schedule of the program alone.

The sites draw that program's batches from one queue, as `run.prepare` lets them. The simulator's
optimizer differs from the program's in one way: only matrices have weight decay.
"""

import math
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from runs import AWAY_S, DEFAULT, DISTURBED, KILLS, SLOW_SPEED, Run, Score
from torch import Tensor, nn

import gossamer as gm
from gossamer.core.metrics import EFFECTIVE_STEPS
from gossamer.errors import NonFiniteError
from gossamer.sim.faults.settings import CrashAt
from tasks import SGD, WARM_UP

RESTART_S = 15


class Program:
    """A run's program in the form that the simulator takes."""

    unit = "samples"

    def __init__(self, run: Run) -> None:
        self.task = run.program
        self.seed = run.seed
        self.divisor = run.batch_divisor
        self.units_per_batch = self.divisor  # so that `tokens` counts the sites' steps
        self.queue = self.task.batches(run.seed).view(-1, self.task.batch_size // self.divisor)
        self.count = len(self.queue)
        self.newest = -1  # the place in the queue of the batch that was taken last
        self.owners = run.sites if run.condition == "own data" else 0

    def build(self) -> nn.Module:
        return self.task.model(self.seed)

    def loss(self, model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor:
        return self.task.loss(model, batch)

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, ...]:
        self.newest += 1
        rows = self.queue[self.newest % self.count]
        if self.owners:
            rows = self._own_rows(worker, step)
        return self.task.data().train[rows.repeat(self.divisor)]  # the step takes one of the parts

    def _own_rows(self, worker: int, step: int) -> Tensor:
        """Return a batch of a site's own classes, in the queue's order."""
        _, classes = self.task.data().train.tensors
        own = self.queue[classes[self.queue] % self.owners == worker]
        size = self.queue.shape[1]
        return own.roll(-step * size)[:size]

    def eval_batches(self) -> list[tuple[Tensor, ...]]:
        return [self.task.data().held_out[:1]]  # only the final model is judged

    def learning_rate(self, *_: object) -> float:
        """Return the newest batch's rate; 0 in the steps until a site hears of the run's end."""
        if self.newest >= self.count:
            return 0.0
        step = max(0, self.newest) // self.divisor
        share = self.task.rate_share(step, self.count // self.divisor)
        return self.task.learning_rate * share


def _method_of(run: Run) -> gm.Method:
    if run.method != DEFAULT:
        return gm.build_method(run.method, {})
    method = run.job.method()
    return method if run.batch_divisor == 1 else method.with_batch_divisor(run.batch_divisor)


def _links_and_timing(run: Run) -> tuple[gm.Network, gm.Timing]:
    job = run.job
    further_s = (run.batch_divisor - 1) * job.optimizer_s
    has_slow_site = run.condition in ("slow site", DISTURBED)
    speeds = (1.0,) * (run.sites - 1) + (SLOW_SPEED,) if has_slow_site else None
    return job.network(), replace(job, step_s=job.step_s + further_s).timing(speeds)


def _faults(run: Run) -> gm.Faults:
    run_s = run.program.steps * run.job.step_s / run.sites
    start = 0.7 * run_s
    midway = 0.5 * run_s
    crashes = {
        "killed site": [CrashAt(worker=run.sites - 1, start=start)],
        "restarted site": [CrashAt(worker=run.sites - 1, start=midway, return_after=AWAY_S)],
        DISTURBED: [
            CrashAt(worker=site, start=share * run_s, return_after=AWAY_S)
            for site, share in KILLS.items()
        ],
        "killed syncer": [CrashAt(worker=run.sites, start=start, return_after=RESTART_S)],
    }
    return gm.Faults(crashes=crashes.get(run.condition, []))


def run_sites(run: Run) -> gm.SimulationResult:
    """Simulate a run of several sites."""
    program = Program(run)
    task = program.task
    method = _method_of(run)
    network, timing = _links_and_timing(run)
    steps = program.count / run.sites
    settings: dict[str, Any] = {
        name: value for name, value in task.optimizer_type.keywords.items() if name != "fused"
    }
    if task.optimizer_type is SGD:
        settings["optimizer"] = "sgd"
    else:
        settings["beta1"], settings["beta2"] = settings.pop("betas", (0.9, 0.999))
    if run.batch_divisor > 1:
        settings |= {"global_batch": "keep", "batch_size": run.batch_divisor}
    if program.owners:
        settings["data_weights"] = (1,) * run.sites
    training = gm.Training(
        workers=run.sites,
        rounds=math.ceil(steps / method.inner_steps),
        tokens=program.count if method.ends_by_tokens else None,
        learning_rate=task.learning_rate,
        warmup_steps=round(WARM_UP * steps),
        clip_norm=task.clip_norm,
        device="cpu",
        **settings,
    )
    # Recipes have no linear decay.
    with patch("gossamer.training.engine.learning_rate_at", program.learning_rate):
        return gm.simulate(
            method=method,
            task=program,
            seed=run.seed,
            training=training,
            network=network,
            timing=timing,
            faults=_faults(run),
            measure=gm.Measure(every=0),
        )


def simulate(run: Run) -> Score:
    """Return the final model's score, the run's time, a site's bytes and the merge interval."""
    try:
        result = run_sites(run)
    except NonFiniteError:
        return {"loss": math.inf}
    model, summary = run.program.model(run.seed), result.summary
    model.load_state_dict(result.averaged)
    merged = summary["records"].get(EFFECTIVE_STEPS)
    interval = merged["mean"] if merged else _method_of(run).inner_steps
    return run.program.judge(model, run.seed) | {
        "seconds": round(summary["time_s"]),
        "bytes": round(summary["bytes_sent"]),
        "interval": round(interval, 1),
    }
