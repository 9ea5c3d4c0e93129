"""A codec keeps what is learned where the updates are far smaller than the weights."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from gossamer.measure.settings import Measure
from gossamer.methods import METHODS, build_method
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training

_SOURCE = torch.Generator().manual_seed(0)
START = 0.02 * torch.randn(4, 128, generator=_SOURCE)
DISTANCE = 2e-5  # a twentieth of a step of int8 on these weights
TARGET = START + DISTANCE * torch.randn(4, 128, generator=_SOURCE)
WORKERS = 3
# Each worker's data pull elsewhere, so a worker that does not mix ends far from the target.
PULLS = 0.5 * DISTANCE * torch.randn(WORKERS, 4, 128, generator=_SOURCE)
PULLS -= PULLS.mean(dim=0)


class FineTuning:
    def build(self) -> nn.Module:
        return nn.ParameterList(row.clone() for row in START)

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return (torch.stack(list(model.parameters())) - batch).square().sum() / DISTANCE

    def train_batch(self, worker: int, step: int) -> Tensor:
        return TARGET + PULLS[worker]

    def eval_batches(self) -> list[Tensor]:
        return [TARGET]


def run(
    name: str, codec: str, settings: dict[str, Any], *, rounds: int = 6, **given: Any
) -> SimulationResult:
    fields = type(build_method(name, {})).model_fields
    usual = {"codec": codec, "codec_down": codec, "inner_steps": 4, "outer": "auto"}
    method = build_method(name, {k: v for k, v in usual.items() if k in fields} | settings)
    inner = {} if method.makes_own_steps else {"optimizer": "sgd", "clip_norm": 0.0}
    return simulate(
        method=method,
        task=FineTuning(),
        training=Training(learning_rate=5e-7, schedule="constant", **inner),
        workers=WORKERS,
        rounds=rounds,
        timing=Timing(step_time=1.0),
        measure=Measure(every=0),
        **given,
    )


def gain(result: SimulationResult) -> float:
    """Return the share of the loss that the worst worker has lost; a mean would hide noise."""
    left = (result.parameters - TARGET.flatten()).square().sum(dim=1).max()
    return 1 - float(left / (START - TARGET).square().sum())


AT_SITES = {"syncers": WORKERS, "syncers_divide": "learners"}
DECOUPLED = [{}, {"due_steps": 1}, {"quorum": WORKERS}, {"syncers": 2}, AT_SITES]
CASES = [
    *((name, {}) for name, kind in METHODS.items() if kind().sends is not None),
    *(("decoupled_diloco", settings) for settings in DECOUPLED[1:]),
    ("GlobalM1S", {}),
    ("LocalM1M2", {}),
    ("gasloc", {"local_steps": "by_time"}),
    ("dsgd", {"order": "combine_then_adapt"}),
    ("dsgd", {"order": "adapt_then_combine"}),
    ("noloco", {"group_size": 3}),
    ("slowmo", {"base": "gossip"}),
]


@pytest.mark.parametrize(("name", "settings"), CASES, ids=str)
def test_every_method_keeps_its_gain(name: str, settings: dict[str, Any]) -> None:
    plain = gain(run(name, "none", settings))
    assert plain > 0.1
    assert gain(run(name, "int8", settings)) > 0.99 * plain
    assert gain(run(name, "int4", settings)) > 0.9 * plain


@pytest.mark.parametrize(
    "trouble",
    [
        {"faults": Faults(crashes=(CrashAt(worker=1, start=9.5, return_after=6.0),))},
        {"network": Network(failure_probability=0.1)},
    ],
    ids=["join", "losses"],
)
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        *((name, {}) for name in ("diloco", "factored_gossip", "LocalM1M2", "gasloc", "sgp")),
        *(("decoupled_diloco", settings) for settings in DECOUPLED),
    ],
    ids=str,
)
def test_the_gain_is_kept_where_workers_lack_a_common_point(
    name: str, settings: dict[str, Any], trouble: dict[str, Any]
) -> None:
    plain, coded = (gain(run(name, c, settings, rounds=16, **trouble)) for c in ("none", "int8"))
    assert coded > 0.95 * plain > 0.5
