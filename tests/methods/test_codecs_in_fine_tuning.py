"""A codec keeps what is learned where the updates are far smaller than the weights."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from gossamer.comm.codec import decoded, encoded
from gossamer.comm.coding import Coding
from gossamer.methods import METHODS, build_method
from gossamer.runtime.measure.settings import Measure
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
    name: str, codec: str, settings: dict[str, Any], *, rounds: int = 4, **given: Any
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
        measure=Measure(every=0),
        **{"timing": Timing(step_time=1.0), **given},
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


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize(("name", "settings"), CASES, ids=str)
def test_every_method_keeps_its_gain(name: str, settings: dict[str, Any]) -> None:
    plain = gain(run(name, "none", settings))
    assert plain > 0.05
    assert gain(run(name, "int8", settings)) > 0.99 * plain
    assert gain(run(name, "int4", settings)) > 0.9 * plain


@pytest.mark.extended
@pytest.mark.matrix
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
        *((name, {}) for name in ("diloco", "factored_gossip", "gasloc")),
        *(("decoupled_diloco", settings) for settings in ({}, {"quorum": WORKERS}, AT_SITES)),
    ],
    ids=str,
)
def test_the_gain_is_kept_where_workers_lack_a_common_point(
    name: str, settings: dict[str, Any], trouble: dict[str, Any]
) -> None:
    if name == "decoupled_diloco":
        settings = {**settings, "fragments": 2}  # half the messages
    plain, coded = (gain(run(name, c, settings, rounds=10, **trouble)) for c in ("none", "int8"))
    assert coded > 0.95 * plain > 0.5


def test_a_sparse_update_carries_over_what_it_leaves_out() -> None:
    def gain_with(**settings: Any) -> float:
        return gain(
            run("decoupled_diloco", "none", {"codec_down": "topk:0.1", **settings}, rounds=8)
        )

    assert gain_with() > gain_with(error_feedback=False) + 0.05


@pytest.mark.extended
def test_a_joiner_catches_up_on_a_link_that_only_fits_the_codec() -> None:
    """A round's encoded updates take three quarters of the syncer's link."""
    result = run(
        "decoupled_diloco",
        "int8",
        {"inner_steps": 8},
        rounds=20,
        timing=Timing(step_time=1.0, parameters=10**8),
        network=Network(bandwidth="400 Mbit/s"),
        faults=Faults(crashes=(CrashAt(worker=1, start=9.5, return_after=6.0),)),
    )
    records = result.summary["records"]
    assert records.get("exact_updates", {"count": 0})["count"] <= 3 * len(START)
    assert records["merged_learners"]["mean"] > 2.25  # 2 without the joiner


@pytest.mark.parametrize("codec", ["int8", "int4", "bf16"])
def test_differences_of_long_vectors_are_encoded_as_whole_ones(codec: str) -> None:
    start, values = torch.randn(2, 600_001, generator=torch.Generator().manual_seed(1))
    vector = Coding(codec).of(values)
    assert torch.equal(vector.encode_since(start), encoded(values - start, codec))
    payload = encoded(start - values, codec)
    assert torch.equal(vector.round_step(start), payload)
    assert torch.equal(values, start - decoded(payload, codec, numel=len(start), like=start))
