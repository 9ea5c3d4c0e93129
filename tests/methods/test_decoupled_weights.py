"""Decoupled DiLoCo with `train.data_weights`: a site's data has its share on any hardware."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network, WorkerLink
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.decoupled_runs import QUIET

pytestmark = pytest.mark.extended


class Corners:
    """Site m pulls entry m of each tensor to 1 and the others to 0, so they end at the shares."""

    def build(self) -> nn.Module:
        return nn.ParameterList(torch.zeros(1000) for _ in range(2))

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.full((16,), worker)

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        values = torch.stack(list(model.parameters()))
        return values.square().sum() / 2 - values[:, batch[0]].sum()

    def eval_batches(self) -> list[Tensor]:
        return [self.train_batch(0, 0)]


def run(
    shares: tuple[float, ...], settings: dict[str, Any], rounds: int = 25, **more: Any
) -> SimulationResult:
    """Simulate sites of which the second has a quarter of the speed and of the batch."""
    workers = len(shares)
    training = Training(
        workers=workers,
        rounds=rounds,
        data_weights=shares,
        batch_sizes=(16, 4, 8)[:workers],
        optimizer="sgd",
        learning_rate=1 / rounds,
        final_learning_rate=0,
        warmup_steps=0,
        weight_decay=0,
        clip_norm=0,
    )
    return simulate(
        method=DecoupledDiLoCo(inner_steps=12, outer="auto", **settings),
        task=Corners(),
        training=training,
        timing=Timing(step_time=1.0, speeds=(1, 1 / 4, 1 / 2)[:workers]),
        measure=QUIET,
        **more,
    )


def check_shares(result: SimulationResult, shares: tuple[float, ...]) -> None:
    for tensor in result.averaged.values():
        assert tensor[: len(shares)].tolist() == pytest.approx(shares, abs=0.05)


@pytest.mark.parametrize(
    ("shares", "settings"),
    [
        ((0.3, 0.7), {}),
        ((0.8, 0.2), {"codec": "int8", "codec_down": "int8", "syncers": 2}),
        ((0.0, 1.0), {}),
        ((0.5, 0.5), {"syncers": 2, "syncers_divide": "learners"}),
    ],
)
def test_a_slow_site_has_its_share_and_nobody_ends_early(
    shares: tuple[float, ...], settings: dict[str, Any]
) -> None:
    result = run(shares, settings)
    check_shares(result, shares)
    assert result.summary["time_s"] == pytest.approx(2 * 25 * 12 / 1.25, rel=0.03)


def test_a_slow_site_has_its_share_under_the_papers_rule() -> None:
    # Merges follow the slowest learner, so as many of them take more rounds.
    check_shares(run((0.5, 0.5), {"due_steps": 2}, rounds=60), (0.5, 0.5))


def test_a_site_whose_link_needs_three_rounds_for_the_model_has_its_share() -> None:
    network = Network(workers=(WorkerLink(worker=2, bandwidth=8000 / 36),))
    shares = (0.2, 0.3, 0.5)
    check_shares(run(shares, {"fragments": 2}, rounds=100, network=network), shares)
