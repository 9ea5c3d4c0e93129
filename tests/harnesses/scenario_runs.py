"""The run that the failure scenarios share, and its simulation."""

from typing import Any

from gossamer.methods import DiLoCo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import (
    Faults,
)
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.toy import PureNoise
from gossamer.training.settings import Training

ROUND_S, DEADLINE_S = 4.0, 20.0  # of virtual time
RUN: dict[str, Any] = {
    "method": "diloco", "hyperparameters": {"inner_steps": 4}, "workers": 3, "rounds": 100_000,
    "step_time_s": 0.03, "deadline_s": 60.0, "checkpoint_every": 0,
}  # fmt: skip


def simulated(faults: Faults, rounds: int, **given: Any) -> SimulationResult:
    given.setdefault("network", Network(latency="50ms", deadline=DEADLINE_S))
    given.setdefault("method", DiLoCo(inner_steps=4))
    return simulate(
        task=PureNoise(10), workers=3, rounds=rounds,
        training=Training(clip_norm=0), timing=Timing(step_time=ROUND_S / 4),
        measure=Measure(every=0), faults=faults, **given,
    )  # fmt: skip
