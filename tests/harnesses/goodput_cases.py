"""Runs of Decoupled DiLoCo on links of a given load, with a model that shows whose work it has."""

from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn

from gossamer.methods import DecoupledDiLoCo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.network.links import Network, WorkerLink
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training


class Marks:
    """Each step, of any worker, moves an entry of its own in every tensor from 0 to 1."""

    unit = "samples"
    units_per_batch = 1

    def __init__(self, sizes: list[int]) -> None:
        self._sizes = sizes
        self._steps = 0

    def build(self) -> nn.Module:
        return nn.ParameterList(torch.zeros(size) for size in self._sizes)

    def train_batch(self, worker: int, step: int) -> Tensor:
        self._steps += 1
        return torch.tensor([self._steps])

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return -torch.cat([tensor[batch] for tensor in model.parameters()]).sum()

    def eval_batches(self) -> list[Tensor]:
        return [torch.tensor([0])]


@dataclass(frozen=True)
class LoadedLinks:
    """A run with steps of 1 s.

    Args:
        largest: size of the first tensor, relative to each other one.
        busy: the share of a round in which the limiting links carry a round's bytes.
        limit: whose links those are; "sites": each has a syncer.
        last_link: rate of the last learner's link, relative to the others'.
        is_rough: speeds differ, and a learner is killed and returns.
    """

    workers: int = 3
    inner_steps: int = 24
    rounds: int = 8
    tensors: int = 6
    largest: int = 1
    latency_s: float = 0.0
    busy: float = 0.5
    limit: Literal["learners", "syncer", "sites"] = "learners"
    last_link: float = 1.0
    is_rough: bool = False

    def run(self, settings: dict[str, Any] | None = None, **more: Any) -> SimulationResult:
        """Simulate it with these settings of the method, and more arguments of `simulate`."""
        workers, steps = self.workers, self.inner_steps
        room = workers * steps * (self.rounds + 1)
        sizes = [room * self.largest, *[room] * (self.tensors - 1)]
        rate = 4 * sum(sizes) / (self.busy * steps)
        rates = [rate] * workers + [1e12]
        settings = dict(settings or {})
        if self.limit == "syncer":
            rates = [1e12] * workers + [rate * workers]
        if self.limit == "sites":
            settings |= {"syncers": workers, "syncers_divide": "learners"}
            own = max(sum(sizes[m::workers]) for m in range(workers)) / sum(sizes)
            rates = [rate * (1 + (workers - 2) * own)] * 2 * workers
        rates[workers - 1] *= self.last_link
        links = tuple(WorkerLink(worker=m, bandwidth=rate) for m, rate in enumerate(rates))
        timing = Timing(step_time=1.0)
        if self.is_rough:
            timing = Timing(step_time=1.0, speeds=((1, 0.5, 0.8) * workers)[:workers], jitter=0.1)
            crash = CrashAt(worker=1, start=2.4 * steps, return_after=5)
            more["faults"] = Faults(crashes=(crash,))
        # Or fast learners would end early, and be idle.
        tokens = workers * steps * self.rounds if self.is_rough else None
        return simulate(
            method=DecoupledDiLoCo(inner_steps=steps, **{"fragments": self.tensors, **settings}),
            task=Marks(sizes),
            workers=workers,
            rounds=self.rounds,
            training=Training(
                optimizer="sgd",
                learning_rate=1.0,
                clip_norm=0,
                weight_decay=0,
                tokens=tokens,
                schedule="constant",
                warmup_steps=0,
            ),
            network=Network(latency=self.latency_s, workers=links),
            timing=timing,
            measure=Measure(every=0),
            **more,
        )


def marked_steps(result: SimulationResult) -> float:
    """Return the steps whose work is in the final model, weighted by the sizes of the tensors."""
    tensors = result.averaged.values()
    marked = sum(tensor.numel() * int((tensor.abs() > 1e-6).sum()) for tensor in tensors)
    return marked / sum(tensor.numel() for tensor in tensors)
