"""Under the default method, a layer that is frozen in mid-run comes to rest, on any link."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.methods import PRESETS
from gossamer.sim.simulate import simulate
from harnesses.decoupled_runs import QUIET

pytestmark = pytest.mark.extended

SIDE = 72  # wide enough for factors
FROZEN_AT = 40


class Freezing:
    """Two layers with steady gradients, of which the first is frozen; notes that one's weights."""

    def __init__(self) -> None:
        self.seen: list[list[Tensor]] = [[], []]
        self._slopes = torch.randn(2, SIDE, SIDE, generator=torch.Generator().manual_seed(0))

    def build(self) -> nn.Module:
        return nn.ParameterList([torch.zeros(SIDE, SIDE), torch.zeros(SIDE, SIDE)])

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.tensor([worker, step])

    def eval_batches(self) -> list[Tensor]:
        return [torch.tensor([0, -1])]

    def loss(self, model: Any, batch: Tensor) -> Tensor:
        worker, step = batch.tolist()
        if step >= 0:
            model[0].requires_grad_(step < FROZEN_AT)
        if step >= FROZEN_AT:
            self.seen[worker].append(model[0].detach().clone())
        return ((model[0] + model[1]) * (1 + self._slopes[worker])).sum()


@pytest.mark.parametrize(
    ("link", "settings"),
    [
        ("10Gbit/s", {}),
        ("200Mbit/s", {}),  # partial merges
        ("200Mbit/s", {"codec": "ternary", "merge_momentum": 0.5}),
    ],
)
def test_a_frozen_layer_keeps_its_earlier_steps_and_then_stays(link: str, settings: Any) -> None:
    task = Freezing()
    result = simulate(
        method=gm.DecoupledDiLoCo(**PRESETS["recommended"][1] | {"fragments": 2} | settings),
        task=task,
        workers=2,
        rounds=9,
        timing=gm.Timing(step_time=1.0, parameters=10**9, ranks=8),
        network=gm.Network(bandwidth=link),
        training=gm.Training(learning_rate=0.003, weight_decay=0, clip_norm=0),
        measure=QUIET,
    )
    final = result.averaged["0"]
    for seen in task.seen:
        assert all(weights.equal(final) for weights in seen[-30:])
    trained = (task.seen[0][0] + task.seen[1][0]) / 2
    assert (final - trained).norm() < 0.25 * trained.norm()
    assert result.averaged["1"].norm() > 2 * final.norm()


class UnusedAtOneSite(Freezing):
    """The first site's loss leaves the first layer out, which that site may also freeze."""

    def __init__(self, *, freezes: bool) -> None:
        super().__init__()
        self._freezes = freezes

    def loss(self, model: Any, batch: Tensor) -> Tensor:
        worker, step = batch.tolist()
        if step >= 0:
            model[0].requires_grad_(not (self._freezes and worker == 0 and step > 0))
        used = model[1] if worker == 0 else model[0] + model[1]
        return (used * (1 + self._slopes[worker])).sum()


def test_a_layer_that_one_site_still_trains_keeps_its_momentum() -> None:
    def layer_of(task: Freezing) -> Tensor:
        return simulate(
            method=gm.DecoupledDiLoCo(inner_steps=4, fragments=2, outer_momentum=0.7),
            task=task,
            workers=2,
            rounds=8,
            training=gm.Training(learning_rate=0.003, weight_decay=0, clip_norm=0),
            measure=QUIET,
        ).averaged["0"]

    frozen, unused = (layer_of(UnusedAtOneSite(freezes=each)) for each in (True, False))
    assert (frozen - unused).norm() < 0.05 * unused.norm()
