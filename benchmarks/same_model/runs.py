"""One run of the benchmark, and its training without Gossamer.

DDP with the program's batch makes the model of the program alone, so one run stands for both.
"""

import math
from dataclasses import dataclass, replace

from jobs import JOBS, Job
from torch.nn.utils import clip_grad_norm_

from tasks import TASKS, Task

DDP = "ddp"
DEFAULT = "default"
MEGABITS = " Mbit/s"
DISTURBED = "slow site and restarts"
KILLS = {1: 1 / 3, 2: 2 / 3}  # in that case: the share of the run after which a site is killed
AWAY_S = 30  # of a site that restarts
SLOW_SPEED = 0.5
REAL_STEP_S = 1.0  # for a whole batch, so that real sites which share cores are equally fast

Score = dict[str, float]


@dataclass(frozen=True)
class Run:
    """A task, and how it is trained.

    Attributes:
        sites: 1 for the program alone.
        method: `DDP`, `DEFAULT`, or the name of a preset.
        rate, epochs: multiples of the task's learning rate and length.
        case: the links that time the run, alone or after a condition, as in "slow site on F".
            They are those of a job in `jobs.py`, of the task's own ("job"), or as in "200 Mbit/s".

    The conditions:
        constant: the learning rate does not decay.
        own data: each site has other classes.
        whole batch: each site takes the program's whole batch.
        slow site: one site has half the speed.
        killed site, killed syncer: it ends at 70 % of the run; only the syncer returns.
        restarted site: it is away for 30 s in the middle of the run.
        `DISTURBED`: a slow site, and the restarts of `KILLS`.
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
    def condition(self) -> str:
        """The `case` without its links."""
        return self.case.split(" on ")[0]

    @property
    def batch_divisor(self) -> int:
        """The steps that a site takes on one of the program's batches."""
        if self.condition == "whole batch":
            return 1
        parts = TASKS[self.task].accumulate
        return parts // math.ceil(parts / self.sites)

    @property
    def job(self) -> Job:
        """The job as which the run is timed."""
        links = self.case.split(" on ")[-1]
        if links.endswith(MEGABITS):
            bits_per_s = 1e6 * float(links.removesuffix(MEGABITS))
            return replace(JOBS[TASKS[self.task].job], sites=self.sites, bits_per_s=bits_per_s)
        name = TASKS[self.task].job if self.case == "job" else links
        return replace(JOBS[name], sites=self.sites)

    @property
    def scaled_bits_per_s(self) -> float:
        """The bandwidth that gives the small model its job's bits for each value and step."""
        job, model = self.job, self.program.model(self.seed)
        trained = sum(p.numel() for p in model.parameters() if p.requires_grad)
        return job.bits_per_s * (job.step_s / REAL_STEP_S) * (trained / job.parameters)


def train_data_parallel(run: Run) -> Score:
    """Return the score of the program alone, and its steps."""
    task = run.program
    model = task.model(run.seed)
    optimizer = task.optimizer(model)
    scheduler = task.scheduler(optimizer, task.steps)
    for rows in task.batches(run.seed):
        optimizer.zero_grad()
        task.loss(model, task.data().train[rows]).backward()
        if task.clip_norm:
            clip_grad_norm_(model.parameters(), task.clip_norm)
        optimizer.step()
        scheduler.step()
    return task.judge(model, run.seed) | {"steps": task.steps}
