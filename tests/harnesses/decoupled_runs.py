"""Small simulated runs of Decoupled DiLoCo, and sums over their results."""

from typing import Any

import torch

from gossamer.methods import Method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP

QUIET = Measure(every=0)
FAST = Network(bandwidth="10Gbit/s", latency="1ms")


def run(method: Method, *, workers: int = 4, rounds: int = 5, **more: Any) -> SimulationResult:
    more.setdefault("training", Training(learning_rate=0.02, clip_norm=0))
    more.setdefault("network", FAST)
    task = TinyMLP(dtype=torch.float64)
    return simulate(method=method, task=task, workers=workers, rounds=rounds, measure=QUIET, **more)


def total(result: SimulationResult, name: str) -> float:
    cell = result.summary["records"].get(name, {"count": 0, "mean": 0.0})
    return float(cell["count"] * cell["mean"])


def mean(result: SimulationResult, name: str) -> float:
    return float(result.summary["records"][name]["mean"])


def while_training(result: SimulationResult, name: str = "utilization") -> float:
    """Return the utilization or goodput without the waits for last merges and the final model."""
    summary = result.summary
    time_s = summary["train_time_s"] + summary["blocked_time_s"]
    waited_s = mean(result, "last_merge_s") if "last_merge_s" in summary["records"] else 0.0
    has_end = name == "goodput" and "final_model_s" in summary["records"]
    end_s = mean(result, "final_model_s") if has_end else 0.0
    return float(summary[name] * (time_s + end_s) / (time_s - waited_s))
