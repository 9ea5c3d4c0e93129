"""The race's jobs and conditions. A *heat* is one job in one condition."""

from dataclasses import dataclass
from typing import NamedTuple

from jobs import Job
from runs import DEFAULT, DISTURBED, KILLS, MEGABITS, SLOW_SPEED, Run
from sweep import on_link

SITES = 4
HOUR_S = 3600
MTU = 1500


class Condition(NamedTuple):
    """The large job's links, and whether the last site is slow while two others restart."""

    megabits: int
    is_disturbed: bool = False


CONDITIONS = {
    "1Gbit/s": Condition(1000),
    "200Mbit/s": Condition(200),
    "disturbed": Condition(1000, is_disturbed=True),
}


class Program(NamedTuple):
    """A task of `same_model/tasks.py`, and its learning rate; None: one machine's best."""

    task: str
    learning_rate: float | None = None
    conditions: tuple[str, ...] = tuple(CONDITIONS)


PROGRAMS = {
    "lora": Program("pythia_lora_16"),
    "lora-usual": Program("pythia_lora_16", 2e-4, ("1Gbit/s",)),
    "full": Program("bert_w128"),
    "full-usual": Program("bert_w128", 1e-4, ("1Gbit/s",)),
    "scratch": Program("scratch_w128"),
}


@dataclass(frozen=True)
class Heat:
    """A program in one of `CONDITIONS`.

    Attributes:
        rate, length: one machine's multiples of the task's learning rate and epochs.
        is_tuned: that rate is one machine's best, so rivals may search their own.
    """

    task: str
    condition: str
    rate: float = 1
    length: float = 1
    is_tuned: bool = True

    @property
    def is_disturbed(self) -> bool:
        return CONDITIONS[self.condition].is_disturbed

    @property
    def restarts(self) -> int:
        return len(KILLS) if self.is_disturbed else 0

    @property
    def job(self) -> Job:
        """The large job as which the heat is timed."""
        return self.simulated().job

    def alone(self, epochs: float = 1, seed: int = 0) -> Run:
        """Return one machine's run, with a multiple of its epochs."""
        return Run(self.task, rate=self.rate, epochs=self.length * epochs, seed=seed)

    def simulated(self, epochs: float = 1, seed: int = 0) -> Run:
        """Return the default method's run, under the name that `same_model/` stores it by."""
        megabits = CONDITIONS[self.condition].megabits
        case = f"{DISTURBED} on {megabits}{MEGABITS}"
        run = Run(self.task, SITES, DEFAULT, self.rate, self.length * epochs, case, seed)
        return run if self.is_disturbed else on_link(run, megabits)

    def step_s(self, site: int = SITES - 1) -> float:
        """Return the time in which a site computes its part of a batch; by default the slowest."""
        job = self.job
        seconds = (job.step_s - job.optimizer_s) / SITES + job.optimizer_s
        is_slow = self.is_disturbed and site == SITES - 1
        return seconds / SLOW_SPEED if is_slow else seconds
