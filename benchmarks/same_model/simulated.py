"""A task on simulated sites, with the examples and the schedule of the program alone.

The sites draw that program's batches from one queue, as `run.prepare` lets them. The simulator's
optimizer differs from the program's in one way: only matrices have weight decay.
This file also runs with release 0.5.0.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.errors import NonFiniteError
from tasks import SGD, TASKS, WARM_UP, Task, rate_share

PARAMETERS = 10**7  # for the times of transfers, and the number of fragments
LINKS = {"good": 2, "slow": 20}  # steps in which a site's link carries the int8 model
SORTED = 0.9  # of the examples, where sites have their own data
SLOW_SPEED = 0.25


@dataclass(frozen=True)
class Cell:
    """One run of the benchmark.

    Attributes:
        method: the preset as it is ("default"), with that step factor ("always"), or of "0.5.0".
        syncer: its link is "shared" with site 0, or as "wide" as those of all sites together.
        rate: a multiple of the task's learning rate.
        case: "equal" sites; sites with their "own data"; "growing" from two sites, after a quarter
            of the data; a "slow site" as the second, for as long as the program takes alone; or
            "real" processes.
    """

    task: str
    sites: int
    seed: int = 0
    method: str = "default"
    link: str = "good"
    syncer: str = "shared"
    rate: float = 1
    case: str = "equal"


class Program:
    """A `Task` in the form that the simulator takes."""

    def __init__(self, task: Task, cell: Cell) -> None:
        self.task, self.seed = task, cell.seed
        batches = task.batches(cell.seed)
        if cell.case == "slow site":
            more = task.batches(cell.seed + 100)[: int(SLOW_SPEED * len(batches))]
            batches = torch.cat([batches, more])
        self.queues = self._by_target(batches, cell.sites) if cell.case == "own data" else [batches]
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
        return [self.task.data().held_out[:]]

    def learning_rate(self, *_: object) -> float:
        """Return the newest batch's rate; 0 in the steps until a site hears of the run's end."""
        return self.task.learning_rate * rate_share(self.done, self.count)


def _network(cell: Cell, founders: int) -> gm.Network:
    bandwidth = 8 * PARAMETERS / LINKS[cell.link]
    # Site 0's link carries the other sites' data, but not its own.
    ratio = cell.sites / (cell.sites - 1) if cell.syncer == "shared" else cell.sites
    syncer = {"worker": founders, "bandwidth": f"{bandwidth * ratio}bit/s"}
    return gm.Network(bandwidth=f"{bandwidth}bit/s", latency="20ms", workers=[syncer])


def run_sites(cell: Cell, measure_every: int = 0) -> gm.SimulationResult:
    """Simulate a cell, with steps of one second."""
    task = TASKS[cell.task].scaled(rate=cell.rate)
    program = Program(task, cell)
    founders = 2 if cell.case == "growing" else cell.sites
    steps = program.count / founders
    changes = {"step_factor": "always"} if cell.method == "always" else {}
    method = gm.build_method("recommended", changes)
    inner: dict[str, Any] = {k: v for k, v in task.optimizer_type.keywords.items() if k != "fused"}
    inner |= {"optimizer": "sgd"} if task.optimizer_type is SGD else {"beta2": 0.999}
    training = gm.Training(
        workers=founders,
        rounds=math.ceil(steps / method.inner_steps),
        tokens=program.count,
        learning_rate=task.learning_rate,
        warmup_steps=round(WARM_UP * steps),
        clip_norm=0,
        data_weights="equal" if cell.case == "own data" else None,
        device="cpu",
        **inner,
    )
    joins = [{"start": steps / 4, "count": cell.sites - founders}] * (cell.sites > founders)
    speeds = (1, SLOW_SPEED) if cell.case == "slow site" else None
    # Recipes have no linear decay.
    with patch("gossamer.training.engine.learning_rate_at", program.learning_rate):
        return gm.simulate(
            method=method,
            task=program,
            seed=cell.seed,
            training=training,
            network=_network(cell, founders),
            timing=gm.Timing(step_time="1s", parameters=PARAMETERS, speeds=speeds),
            faults=gm.Faults(joins=joins),
            measure=gm.Measure(every=measure_every),
        )


def simulate(cell: Cell) -> dict[str, float]:
    """Return the score of the run's final model, and its time in steps."""
    task = TASKS[cell.task]
    model = task.model(cell.seed)
    try:
        result = run_sites(cell)
    except NonFiniteError:
        return {"loss": math.inf}
    model.load_state_dict(result.averaged)
    return task.score(model) | {"time": round(result.summary["time_s"])}
