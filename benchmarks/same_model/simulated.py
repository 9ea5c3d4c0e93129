"""A task on simulated sites, with the examples and the schedule of the program alone.

The sites draw that program's batches from one queue, as `run.prepare` lets them. The simulator's
optimizer differs from the program's in one way: only matrices have weight decay.
This file also runs with release 0.6.0.
"""

from __future__ import annotations

import math
from typing import Any
from unittest.mock import patch

import torch
from runs import REAL_STEP_S, Run, Score
from torch import Tensor, nn

import gossamer as gm
from gossamer.errors import NonFiniteError
from gossamer.metrics import EFFECTIVE_STEPS
from tasks import SGD, WARM_UP

SORTED = 0.9  # of the examples, where sites have their own data


class Program:
    """A run's program in the form that the simulator takes."""

    def __init__(self, run: Run) -> None:
        self.task, self.seed = run.program, run.seed
        batches = self.task.batches(run.seed)
        self.queues = self._by_target(batches, run.sites) if run.case == "own data" else [batches]
        self.taken = [0] * len(self.queues)
        self.count, self.done = len(batches), 0

    def _by_target(self, batches: Tensor, sites: int) -> list[Tensor]:
        rows, generator = batches.flatten(), torch.Generator().manual_seed(self.seed)
        keys = self.task.data().train.tensors[1][rows].view(len(rows), -1).float().mean(dim=1)
        is_sorted = torch.rand(len(rows), generator=generator) < SORTED
        keys = keys.where(is_sorted, keys[torch.randperm(len(rows), generator=generator)])
        parts = keys.argsort(stable=True).chunk(sites)
        return [rows[part.sort().values].view(-1, self.task.batch_size) for part in parts]

    def build(self) -> nn.Module:
        return self.task.model(self.seed)

    def loss(self, model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor:
        return self.task.loss(model, batch)

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, ...]:
        index = worker % len(self.queues)
        queue, position = self.queues[index], self.taken[index]
        self.taken[index] += 1
        self.done = position * len(self.queues)
        return self.task.data().train[queue[position % len(queue)]]

    def eval_batches(self) -> list[tuple[Tensor, ...]]:
        return [self.task.data().held_out[:1]]  # only the final model is judged

    def learning_rate(self, *_: object) -> float:
        """Return the newest batch's rate; 0 in the steps until a site hears of the run's end."""
        return self.task.learning_rate * self.task.rate_share(self.done, self.count)


def run_sites(run: Run) -> gm.SimulationResult:
    """Simulate a run with the default method."""
    program, job = Program(run), run.job
    method, network, timing, task = job.method(), job.network(), job.timing(), program.task
    if run.case == "true size":
        network = gm.Network(bandwidth=f"{run.scaled_bits_per_s:.0f}bit/s")
        timing = gm.Timing(step_time=REAL_STEP_S)
    if run.case == "narrow":
        method = gm.build_method("recommended", {})
        syncer = {"worker": run.sites, "bandwidth": f"{run.sites * job.bits_per_s:.0f}bit/s"}
        network = gm.Network(bandwidth=network.bandwidth, latency=network.latency, workers=[syncer])
    steps = program.count / run.sites
    inner: dict[str, Any] = {k: v for k, v in task.optimizer_type.keywords.items() if k != "fused"}
    inner |= {"optimizer": "sgd"} if task.optimizer_type is SGD else {"beta2": 0.999}
    training = gm.Training(
        workers=run.sites,
        rounds=math.ceil(steps / method.inner_steps),
        tokens=program.count,
        learning_rate=task.learning_rate,
        warmup_steps=round(WARM_UP * steps),
        clip_norm=0,
        data_weights="equal" if run.case == "own data" else None,
        device="cpu",
        **inner,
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
    return run.program.judge(model, run.seed) | {
        "seconds": round(summary["time_s"]),
        "bytes": round(summary["bytes_sent"]),
        "interval": round(summary["records"][EFFECTIVE_STEPS]["mean"], 1),
    }
