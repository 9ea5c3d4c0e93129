"""The real race's jobs, systems and runs, and the file of their results."""

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

RESULTS = Path(__file__).parents[1] / "results" / "real_race.jsonl"
HOSTS = 4
LATENCY_S = 0.02  # one way
CORES = 0.45  # of a host; the links and the launcher need the rest of two
SLOW_SPEED = 0.5  # of the last host in a disturbed run
KILLS = {1: 1 / 3, 2: 2 / 3}  # there: by host, the share of the run at which its program is killed
DDP_STEPS = 4

STEADY = "steady"
DISTURBED = "disturbed"
ALONE = "alone"
GOSSAMER = "gossamer"
DDP = "ddp"
POWER_SGD = "powersgd"
TORCHFT = "torchft"
SYSTEMS = {
    ALONE: "one machine",
    GOSSAMER: "Gossamer",
    DDP: "DDP, fp16",
    POWER_SGD: "PowerSGD",
    TORCHFT: "torchft's DiLoCo",
}

Result = dict[str, Any]


class Job(NamedTuple):
    """A job of `program/train.py`.

    Attributes:
        epochs: those of the unchanged program.
        mbit: each host's link, each way.
        sizes: the rivals' grids of `Run.size`, with the likeliest winner first. Without any, no
            rival runs the job.
        seeds: those of Gossamer on steady hosts; the other rows have the first.
    """

    epochs: float
    mbit: float
    sizes: dict[str, tuple[int, ...]]
    conditions: tuple[str, ...] = (STEADY,)
    seeds: tuple[int, ...] = (0,)


JOBS = {
    "minilm": Job(2, 10, {POWER_SGD: (2, 4), TORCHFT: (64, 32)}, (STEADY, DISTURBED), (0, 1, 2)),
    "minilm_whole": Job(2, 10, {}),  # the rivals' program divides only an accumulation
    "gpt2": Job(1, 16, {POWER_SGD: (4, 2), TORCHFT: (64, 32)}),
    "lora": Job(1, 16, {POWER_SGD: (4, 2), TORCHFT: (16, 8)}),
}


@dataclass(frozen=True)
class Run:
    """All that a run's result depends on, besides the machine and the code.

    Attributes:
        epochs: a multiple of the unchanged program's.
        size: PowerSGD's rank, or torchft's steps between two merges of a fragment.
        momentum: torchft's outer one.
        holds_peak: the learning rate stays at its peak for longer, as Gossamer's does.
        length: a multiple of the job's epochs, for all systems.
    """

    job: str
    system: str = ALONE
    condition: str = STEADY
    epochs: float = 1
    seed: int = 0
    size: int = 0
    momentum: float = 0
    holds_peak: bool = False
    length: float = 1
    mbit: float = 10

    @property
    def unchanged(self) -> Run:
        """One machine's run of the unchanged program, whose loss is this run's target."""
        return Run(self.job, seed=self.seed, length=self.length, mbit=self.mbit)

    @property
    def program_epochs(self) -> float:
        return JOBS[self.job].epochs * self.length * self.epochs

    @property
    def cores(self) -> list[float]:
        """Each host's share of the CPU."""
        last_speed = SLOW_SPEED if self.condition == DISTURBED else 1
        return [CORES] * (HOSTS - 1) + [CORES * last_speed]

    def settings(self) -> str:
        """Return the system's settings in words."""
        parts = {
            GOSSAMER: ["defaults"],
            POWER_SGD: [f"rank {self.size}"],
            TORCHFT: [f"H {self.size}", f"momentum {self.momentum:g}"],
        }.get(self.system, [])
        if self.holds_peak:
            parts.append("held peak")
        return ", ".join(parts)


class Stored:
    """The results in a file, which has a line for each run."""

    def __init__(self, path: Path) -> None:
        self._path = path
        lines = path.read_text("utf-8").splitlines() if path.exists() else []
        self.results: dict[Run, Result] = {
            Run(**row["run"]): row["result"] for row in map(json.loads, lines)
        }

    def add(self, run: Run, result: Result) -> None:
        self.results[run] = result
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps({"run": asdict(run), "result": result}) + "\n")

    def by_epochs(self, run: Run) -> dict[float, Result]:
        """Return the results of the runs that differ from this one at most in their epochs."""
        return {
            other.epochs: result
            for other, result in self.results.items()
            if replace(other, epochs=run.epochs) == run
        }
