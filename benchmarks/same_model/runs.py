"""One run of the benchmark, and its training without Gossamer.

DDP with the program's batch makes the model of the program alone. Its time is a lower bound:
a ring all-reduce in bf16, without latency, that hides all computation.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from jobs import JOBS, Job
from torch.nn.utils import clip_grad_norm_

from tasks import TASKS, Task

DDP = "ddp"
DEFAULT = "default"
GROW = "grow"  # the default, with the program's whole batch at each site
FORMER = "0.9.0"  # the default, with the rules of that release
MEGABITS = " Mbit/s"
DISTURBED = "slow site and restarts"
KILLS = {1: 1 / 3, 2: 2 / 3}  # in that case: the share of the run after which a site is killed
AWAY_S = 30  # of a site that restarts
SLOW_SPEED = 0.5
BF16_BYTES = 2
REAL_STEP_S = 1.0  # for a whole batch, so that real sites which share cores are equally fast

Score = dict[str, float]


@dataclass(frozen=True)
class Run:
    """A task, and how it is trained.

    Attributes:
        sites: 1 for the program alone.
        method: one of the constants above, or the name of a preset.
        rate, epochs: multiples of the task's learning rate and length.
        case: the job whose links time the run: "A", "C", "D", "F", or "job" for the task's. The
            others have the links of A, or end as in "on F". "constant" has a constant learning
            rate, and in "slow site" one site has half the speed. A "killed site" or "killed syncer"
            ends at 70 % of the run; the syncer returns. In "own data" each site has other classes.
            A "restarted site" is away for 30 s in the middle of the run; see also `DISTURBED`.
            In "whole batch" each site takes the program's batch.
            "real" runs between processes, whose links carry as many bits for each value and step,
            and "true size" simulates those. "200 Mbit/s" is the task's job on such links.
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
        if self.method == GROW or self.condition == "whole batch":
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
        return replace(JOBS.get(name, JOBS["A"]), sites=self.sites)

    @property
    def scaled_bits_per_s(self) -> float:
        """The bandwidth that gives the small model its job's bits for each value and step."""
        job, model = self.job, self.program.model(self.seed)
        trained = sum(p.numel() for p in model.parameters() if p.requires_grad)
        return job.bits_per_s * (job.step_s / REAL_STEP_S) * (trained / job.parameters)

    @property
    def ddp_step_bytes(self) -> float:
        """The bytes that a site sends in a step of DDP."""
        return 2 * (self.sites - 1) / self.sites * BF16_BYTES * self.job.parameters

    @property
    def ddp_step_s(self) -> float:
        """The seconds of a step of DDP."""
        job = self.job
        compute_s = (job.step_s - job.optimizer_s) / self.sites + job.optimizer_s
        return max(compute_s, 8 * self.ddp_step_bytes / job.bits_per_s)


def train_data_parallel(run: Run) -> Score:
    """Return the score of the program alone, with `sites` times its batch, and its steps."""
    task = run.program.scaled(batch=run.sites)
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
