"""Run a coroutine once per worker in the simulator, without a method or a model to train.

    async def work(ctx, round_):
        values = torch.full((10,), float(ctx.worker))
        await all_reduce_mean(ctx, round_.tag("sum"), round_.members.workers, values)
        return values

    outcome = run_workers(4, work, network=Network(latency="10ms"))
    outcome.results[0]      # 1.5 everywhere

A check written against `RunWorkers` holds in any runtime that can start workers this way.
"""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

from pydantic import PrivateAttr

from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.ledger import Ledger
from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import Faults
from gossamer.sim.listener import NullListener, StopFlag
from gossamer.sim.network.links import Network
from gossamer.sim.run_state import SimulationSettings
from gossamer.sim.world import Simulation
from gossamer.training.engine import Engine
from gossamer.training.settings import Training
from gossamer.training.task import Task
from harnesses.toy_tasks import Quadratic

type Work[T] = Callable[[Context, Round], Coroutine[Any, Any, T]]


class _Scripted(Method):
    """Does `work` in each round."""

    name: ClassVar[str] = "scripted"
    _work: Work[Any] = PrivateAttr()
    _results: dict[int, Any] = PrivateAttr()

    async def run(self, ctx: Context, state: MethodState) -> None:
        async for round_ in ctx.rounds(state):
            result = await self._work(ctx, round_)
        self._results[ctx.worker] = result


@dataclass(frozen=True)
class Outcome[T]:
    """The results of the workers.

    Args:
        results: what each worker returned, by worker; those that were lost are not in it.
        lost: workers that did not get to the end, as in a run's summary.
        records: what was recorded, by worker and name: (how often, sum).
        ledger: every payload byte.
        time_s: virtual time at which the last worker was done.
        trace_hash: a checksum of everything that happened.
    """

    results: dict[int, T]
    lost: list[dict[str, Any]]
    records: dict[int, dict[str, tuple[int, float]]]
    ledger: Ledger
    time_s: float
    trace_hash: str

    def recorded(self, name: str) -> float:
        """The sum of what all workers recorded under `name`."""
        return sum(own[name][1] for own in self.records.values() if name in own)


class RunWorkers(Protocol):
    """A runtime that runs `work` once on each of `num_workers` workers, for portable checks."""

    def __call__[T](self, num_workers: int, work: Work[T]) -> Outcome[T]:
        """Return the results by worker. An error that leaves `work` ends the run and is raised."""


def run_workers[T](
    num_workers: int,
    work: Work[T],
    *,
    network: Network | None = None,
    timing: Timing | None = None,
    faults: Faults | None = None,
    task: Task | None = None,
    training: Training | None = None,
    num_rounds: int = 1,
    seed: int = 0,
) -> Outcome[T]:
    """Run `work(ctx, round_)` on each worker for each round, in virtual time.

    Args:
        num_workers: workers; at least 1.
        work: what a worker does in one round; what it returns in the last one is its result.
        network, timing, faults: the settings of the simulation; by default it is fast, and nothing
            fails.
        task, training: what `ctx.train` does; by default steps on a small quadratic.
        num_rounds: how often `work` is called on each worker.
        seed: the random seed of everything that is drawn.

    Raises:
        ConfigError: the settings do not fit together.
        GossamerError: what `work` raised and the simulator does not take for the loss of one worker
            (`NonFiniteError` and `OutOfSync` are such losses), or what the simulator found.
    """
    if num_workers < 1 or num_rounds < 1:
        raise ConfigError(f"at least one worker and round, got {num_workers=}, {num_rounds=}")
    results: dict[int, T] = {}
    method = _Scripted(inner_steps=1)
    method._work = work
    method._results = results
    settings = SimulationSettings(
        method=method,
        num_workers=num_workers,
        num_rounds=num_rounds,
        seed=seed,
        network=network or Network(),
        timing=timing or Timing(),
        faults=faults or Faults(),
        measure=Measure(every=0),
    )
    engine = Engine(
        task or Quadratic(num_parameters=4, num_workers=num_workers),
        training or Training(device="cpu"),
        seed=seed,
        total_steps=num_rounds,
        real=True,
    )
    simulation = Simulation(settings, engine, header="", listener=NullListener(), stop=StopFlag())
    simulation.run()
    run = simulation.state
    return Outcome(
        results=dict(sorted(results.items())),
        lost=run.lost,
        records={
            worker: {name: (int(count), total) for name, (count, total) in stats.records.items()}
            for worker, stats in enumerate(run.stats[:num_workers])
        },
        ledger=run.ledger,
        time_s=max(s.finished_ns for s in run.stats if s.finished_ns is not None) / 1e9,
        trace_hash=run.trace.hash(),
    )
