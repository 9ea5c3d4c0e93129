"""One run of the benchmark, and its training without Gossamer.

DDP is computed as one machine with all sites' batch. Its time is a lower bound: a ring all-reduce
in bf16, without latency, that hides all computation.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from jobs import JOBS, Job

from tasks import TASKS, Task

DDP = "ddp"
DEFAULT = "default"
GROW = "grow"  # the default, with the program's whole batch at each site
WITH_TREND = "0.7.0"  # the default with `began_with = "0.7.0"`
FORMER = "0.6.0"  # the default of that release, which has to be installed
NARROW_BITS = 0.27  # for each value and step
BF16_BYTES = 2
REAL_STEP_S = 0.3  # at least, so that real sites which share cores are equally fast

Score = dict[str, float]


@dataclass(frozen=True)
class Run:
    """A task, and how it is trained.

    Attributes:
        sites: 1 for the program alone.
        method: one of the constants above, or the name of a preset.
        rate, epochs: multiples of the task's learning rate and length.
        case: "job": the links of the task's job, with the syncer on site 0's; "narrow": each site
            exchanges `NARROW_BITS` with a syncer whose own link is no limit. The others are "job"
            with a "constant" learning rate, with sites' "own data", between "real" processes, or
            simulated with the "true size" of the model and the links of those processes.
            "A", "C" and "D" have the links of that job. "constant on A" has those of A, and so has
            "slow site", where one site has half the speed.
    """

    task: str
    sites: int = 1
    method: str = DDP
    rate: float = 1
    epochs: float = 1
    case: str = "job"
    seed: int = 0

    @property
    def program(self) -> Task:
        """The program that each site runs."""
        task = TASKS[self.task].scaled(rate=self.rate, epochs=self.epochs)
        return replace(task, decays=not self.case.startswith("constant"))

    @property
    def batch_divisor(self) -> int:
        """The steps that a site takes on one of the program's batches."""
        if self.method in (GROW, WITH_TREND, FORMER):
            return 1
        parts = TASKS[self.task].accumulate
        return parts // math.ceil(parts / self.sites)

    @property
    def job(self) -> Job:
        """The job as which the run is timed."""
        name = {"slow site": "A", "constant on A": "A"}.get(self.case, self.case)
        job = replace(JOBS.get(name) or JOBS[TASKS[self.task].job], sites=self.sites)
        if self.case == "narrow":
            return replace(job, bits_per_s=NARROW_BITS * job.parameters / job.step_s)
        return job

    @property
    def scaled_bits_per_s(self) -> float:
        """The bandwidth that gives the small model its job's bits for each value and step."""
        job, model = self.job, self.program.model(self.seed)
        trained = sum(p.numel() for p in model.parameters() if p.requires_grad)
        return job.bits_per_s * (job.step_s / REAL_STEP_S) * (trained / job.parameters)

    def ddp_costs(self, steps: float) -> tuple[float, float]:
        """Return the seconds of so many steps of DDP, and the bytes that a site sends in them."""
        job = self.job
        step_bytes = 2 * (self.sites - 1) / self.sites * BF16_BYTES * job.parameters
        return steps * max(job.step_s, 8 * step_bytes / job.bits_per_s), steps * step_bytes


def train_data_parallel(run: Run) -> Score:
    """Return the score of the program alone or under DDP, with its number of steps."""
    task = run.program.scaled(batch=run.sites)
    model = task.model(run.seed)
    optimizer = task.optimizer(model)
    scheduler = task.scheduler(optimizer, task.steps)
    for rows in task.batches(run.seed):
        optimizer.zero_grad()
        task.loss(model, task.data().train[rows]).backward()
        optimizer.step()
        scheduler.step()
    return task.judge(model, run.seed) | {"steps": task.steps}
