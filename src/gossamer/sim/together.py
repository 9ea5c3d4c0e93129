"""Several simulations at once, whose workers all compute in one pass."""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from gossamer.core.process.gc_tuning import light_collector
from gossamer.errors import GossamerError
from gossamer.sim.listener import StopFlag
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.batched import JointPass


def simulate_together(runs: Sequence[Mapping[str, Any]]) -> list[SimulationResult | GossamerError]:
    """Return what `simulate(**run, batched=True)` returns for each run, or the error that ended it.

    Runs of one model that differ in seed, method or learning rate share each pass, which for small
    models takes little longer than that of one run. Others have passes of their own. Results equal
    those of single runs to rounding; the same runs together give the same bits.

    Args:
        runs: arguments of `simulate`. Each has a task object of its own.
    """
    stop = StopFlag()
    joint = JointPass(len(runs))

    def one(run: Mapping[str, Any]) -> SimulationResult | GossamerError:
        with joint.turn():
            try:
                return simulate(**{"stop": stop, **run, "batched": joint})
            except GossamerError as error:
                return error

    with light_collector(), ThreadPoolExecutor(max(1, len(runs))) as threads:
        futures = [threads.submit(one, run) for run in runs]
        try:
            return [future.result() for future in futures]
        except BaseException:
            stop.request()  # the others end with their rounds, and the pool waits for them
            raise
