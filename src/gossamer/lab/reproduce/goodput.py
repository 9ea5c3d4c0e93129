"""Goodput and uptime under failing chips: data parallel training against Decoupled DiLoCo.

Each cell is a simulated run without numerics. Data parallel training is one worker on all chips; a
learner of Decoupled DiLoCo is an elastic worker on its share of them. A worker trains, is stopped
by its chips, or waits. Uptime is the share of time in which at least one of them trains.

The paper's goodput is that of an endless run in which all training counts as useful. That equals a
summary's utilisation; its `goodput` also counts discarded steps, and learners that finish early.
"""

import itertools
from dataclasses import dataclass

from gossamer.lab.reproduce.shapes import Shapes
from gossamer.methods.base import Method
from gossamer.methods.data_parallel import DataParallel
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.clock import to_ns
from gossamer.sim.compute import Timing
from gossamer.sim.faults.chaos import Chaos, Stops, elastic, restart
from gossamer.sim.faults.settings import Faults
from gossamer.sim.network.links import Network, WorkerLink
from gossamer.sim.simulate import SimulationResult, simulate

CHIPS = (150e3, 300e3, 600e3, 1.2e6, 2.4e6)
LEARNERS = (2, 4, 8, 16)

Percentages = dict[int, dict[float, int]]
"""By learners (0: data parallel that restarts, 1: elastic data parallel) and chips."""


def _table(*rows: tuple[int, ...]) -> Percentages:
    systems = (0, 1, *LEARNERS)
    return {
        system: dict(zip(CHIPS, row, strict=True))
        for system, row in zip(systems, rows, strict=True)
    }


# Of Decoupled DiLoCo (arXiv:2604.21428), one failure a chip and year.
PUBLISHED_GOODPUT = _table(
    (72, 57, 38, 27, 18),
    (88, 80, 69, 58, 40),
    (94, 88, 80, 70, 54),
    (96, 93, 89, 82, 73),
    (98, 96, 94, 88, 80),
    (99, 98, 96, 93, 86),
)
PUBLISHED_UPTIME = _table(
    (72, 57, 38, 27, 18),
    (88, 81, 69, 59, 42),
    (100, 97, 96, 90, 80),
    (100, 100, 99, 99, 99),
    (100, 100, 100, 100, 99),
    (100, 100, 100, 100, 99),
)

_PARAMETERS = 5.04e9  # of the paper's main model; only its transfers depend on it
_CYCLE = 24  # as many fragments as H, as in the paper


@dataclass(frozen=True)
class Cell:
    """One system on so many chips.

    Args:
        learners: 0: data parallel that restarts, 1: elastic, otherwise Decoupled DiLoCo.
        step_time_s: the duration of an inner step; what a learner loses to a failure does not
            depend on it.
        learner_steps: the steps to run in all, divided among the learners.
    """

    chips: float
    learners: int
    step_time_s: float = 10.0
    learner_steps: int = 8000
    seed: int = 0


@dataclass(frozen=True)
class Measured:
    """Shares of time in [0, 1], and learners in a merge, None without merges."""

    goodput: float
    uptime: float
    merged_learners: float | None


def measure(cell: Cell) -> Measured:
    """Run one cell. Raises `ConfigError` for numbers that make no run."""
    workers = max(1, cell.learners)
    chaos = elastic(cell.chips) if cell.learners else restart(cell.chips)
    result = _run(cell, workers, chaos)
    # Training or stopped: learners wait for nothing else, so uptime follows from their stops.
    time_s = float(result.summary["time_s"])
    stopped_s = all_stopped_s(chaos, workers, cell.seed, time_s)
    merges = result.summary["records"].get("merged_learners")
    return Measured(
        goodput=float(result.summary["utilization"]),
        uptime=1 - stopped_s / time_s,
        merged_learners=merges and merges["mean"],
    )


def _run(cell: Cell, workers: int, chaos: Chaos) -> SimulationResult:
    method: Method = DataParallel(inner_steps=_CYCLE)
    syncer_links: tuple[WorkerLink, ...] = ()
    if workers > 1:
        method = DecoupledDiLoCo(inner_steps=_CYCLE, due_steps=2, codec="int4", codec_down="bf16")
        syncer_links = (WorkerLink(worker=workers, bandwidth="1Tbit/s"),)
    return simulate(
        method=method,
        task=Shapes(_CYCLE),
        workers=workers,
        rounds=max(1, round(cell.learner_steps / workers / _CYCLE)),
        seed=cell.seed,
        numerics="none",
        measure=Measure(every=0),
        timing=Timing(step_time=cell.step_time_s, parameters=_PARAMETERS),
        network=Network(bandwidth="10Gbit/s", latency="20ms", workers=syncer_links),
        faults=Faults(chaos=chaos),
    )


def all_stopped_s(chaos: Chaos, num_workers: int, seed: int, duration_s: float) -> float:
    """Return the seconds from 0 to `duration_s` in which all workers are stopped by their chips."""
    end_ns = to_ns(duration_s)
    changes = sorted(
        (at_ns, change)
        for worker in range(num_workers)
        for start_ns, stop_ns, _ in Stops(chaos, num_workers, seed, worker).overlapping(0, end_ns)
        for at_ns, change in ((max(0, start_ns), 1), (min(end_ns, stop_ns), -1))
    )
    stopped = all_ns = 0
    for (at_ns, change), (next_ns, _) in itertools.pairwise(changes):
        stopped += change
        if stopped == num_workers:
            all_ns += next_ns - at_ns
    return all_ns / 1e9
