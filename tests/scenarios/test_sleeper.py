"""A site is frozen early in a run, as a laptop that sleeps, and wakes when the other is done."""

from collections import defaultdict

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.methods import RECOMMENDED
from gossamer.sim.simulate import simulate
from harnesses.model_plans import FINAL_RATIO_MAX, Plan
from harnesses.simulated_programs import Programs
from harnesses.tiers import scheduled

ROUNDS, STEP_S = 8, 0.03


class Regression:
    """A linear model whose best loss is 0.01."""

    batch_size = 8

    def __init__(self) -> None:
        draw = torch.Generator().manual_seed(0)
        self._inputs = torch.randn(4200, 16, generator=draw)
        self._targets = self._inputs.sum(1) / 4 + 0.1 * torch.randn(4200, generator=draw)
        self.drawn: dict[int, list[int]] = defaultdict(lambda: [*range(self.batch_size)])

    def build(self) -> nn.Module:
        return nn.ParameterList([torch.zeros(16)])

    def loss(self, model: nn.ParameterList | list[Tensor], rows: Tensor) -> Tensor:
        return (self._inputs[rows] @ model[0] - self._targets[rows]).square().mean()

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.tensor(self.drawn[worker])

    def eval_batches(self) -> list[Tensor]:
        return [torch.arange(4000, 4200)]


@pytest.mark.extended
@pytest.mark.parametrize("asleep_s", [1.05, *scheduled(1.07, 1.09, 1.11, 1.13, 1.15)])
def test_its_steps_on_old_weights_stay_out_of_the_final_model(asleep_s: float) -> None:
    """At 1.05 s its answer has left, and the update with that answer has not come yet."""
    task, method = Regression(), gm.build_method(RECOMMENDED, {})
    faults = gm.Faults(hangs=[{"worker": 1, "start": asleep_s, "duration": 18 - asleep_s}])
    data_plan = Plan(0, method, ROUNDS, (1, 1), faults).data_plan(task.batch_size)
    programs = Programs(data_plan, task.drawn)
    plain = {"optimizer": "sgd", "weight_decay": 0, "clip_norm": 0, "schedule": "constant"}
    with programs.as_workers():
        result = simulate(
            method=method,
            task=task,
            training=gm.Training(workers=2, rounds=ROUNDS, learning_rate=0.004, **plain),
            network=gm.Network(latency=0.04, deadline=120),
            timing=gm.Timing(step_time=STEP_S),
            faults=faults,
            as_programs=True,
        )
    assert torch.equal(*result.parameters)
    (rows,) = task.eval_batches()
    final, healthy = (task.loss([w], rows) for w in (result.parameters[0], programs.trained[0]))
    assert final <= FINAL_RATIO_MAX * healthy
