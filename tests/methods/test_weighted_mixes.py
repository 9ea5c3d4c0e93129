"""With `train.data_weights` a site's data gets its stated share, whatever its speed and batch."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import gossamer as gm
from gossamer.comm.context import Context, MethodState
from gossamer.errors import ConfigError
from gossamer.report.exporting import export_run
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.simulate import SimulationResult, simulate
from harnesses.tiers import scheduled

SGD = {"optimizer": "sgd", "weight_decay": 0, "clip_norm": 0, "final_learning_rate": 0}
AUTO = {"inner_steps": 4, "outer": "auto"}
PLAIN = {"inner_steps": 4, "outer_learning_rate": 1.0, "outer_momentum": 0.0}
DILOCO, GOSSIP = gm.DiLoCo(**AUTO), gm.FactoredGossip(**AUTO)
GASLOC, MIXVR = gm.GASLoC(**AUTO, local_steps="by_speed"), gm.LocalMixVR(inner_steps=4)
ONE_HEAVY = (0.8, 0.01, 0.04, 0.0, 0.03, 0.02, 0.05, 0.05)
TWO_APART = (0.3, 0.0, 0.0, 0.0, 0.7, 0.0, 0.0, 0.0)


class Corners:
    """Site i pulls number i of the model to `sizes[i]` and the others to 0: it ends at the shares.

    A buffer holds the last batch's mean, as a batch norm's would.
    """

    def __init__(self, *sizes: float) -> None:
        self.corners = torch.tensor(sizes).diag()

    def build(self) -> nn.Module:
        model = nn.ParameterDict({"x": torch.full_like(self.corners[0], 1 / len(self.corners))})
        model.register_buffer("mean", torch.zeros_like(self.corners[0]))
        return model

    def loss(self, model: Any, batch: Tensor) -> Tensor:
        if model.training:
            model.mean.copy_(batch[0])
        return (batch - model.get_parameter("x")).square().sum(1).mean()

    def train_batch(self, worker: int, step: int) -> Tensor:
        return self.corners[worker].repeat(4, 1)

    def eval_batches(self) -> list[Tensor]:
        return [self.corners[:1]]


def run(
    method: gm.Method, shares: Sequence[float], rounds: int = 50, rate: float = 0.06, **given: Any
) -> SimulationResult:
    """The first site has a quarter of the others' speed and batch."""
    others = len(shares) - 1
    training = gm.Training(
        workers=len(shares), rounds=rounds, learning_rate=rate, data_weights=shares,
        batch_sizes=(1, *[4] * others), **SGD,
    )  # fmt: skip
    timing = gm.Timing(step_time=1.0, speeds=(0.25, *[1] * others))
    defaults = {"task": Corners(*[1.0] * len(shares)), "timing": timing}
    return simulate(method=method, training=training, **defaults | given)


def kinds(result: SimulationResult) -> set[str]:
    return {event["kind"] for event in result.history}


def assert_shares(result: SimulationResult, shares: Sequence[float]) -> None:
    assert result.averaged["x"].tolist() == pytest.approx(shares, abs=0.05)
    assert not kinds(result) & {"update_rejected", "diverged"}


@pytest.mark.extended
@pytest.mark.parametrize(
    "shares", [[0.8, 0.2], *scheduled([0.01, 0.99], [0.99, 0.01], [0.3, 0, 0.7])]
)
@pytest.mark.parametrize(
    "method", [DILOCO, GOSSIP, GASLOC, MIXVR, gm.DecoupledDiLoCo(**AUTO)], ids=lambda m: m.name
)
def test_each_method_gives_the_stated_shares(method: gm.Method, shares: Sequence[float]) -> None:
    assert_shares(run(method, shares), shares)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "settings", "shares"),
    [
        (GOSSIP, {"mix1": "pair", "codec": "int8"}, (0.75, 0.0, 0.25)),
        (GASLOC, {"topology": "star"}, (0.0, 0.8, 0.2)),
        *scheduled(
            (DILOCO, {"codec": "int8", "error_feedback": True}, (0.0, 0.8, 0.2)),
            (GOSSIP, {"mix2": "none", "codec": "int8", "mix_momentum": True}, (0.0, 0.8, 0.2)),
            (GOSSIP, {}, ONE_HEAVY),
            (GOSSIP, {"mix1": "pair"}, TWO_APART),
            (GASLOC, {"codec": "int8"}, ONE_HEAVY),
            (GASLOC, {"topology": "random_pairs", "local_steps": "equal"}, TWO_APART),
            (GASLOC, {"topology": "ring", "local_steps": "equal"}, TWO_APART),
        ),
    ],
)
def test_mixes_and_codecs_keep_the_shares_of_parameters_and_buffers(
    method: gm.Method, settings: dict[str, Any], shares: Sequence[float]
) -> None:
    result = run(type(method)(**method.model_dump() | settings), shares, 16 * len(shares))
    assert_shares(result, shares)
    assert result.averaged["mean"].tolist() == pytest.approx(shares, abs=1e-5)
    assert result.summary["consensus_l2"] < 0.1


def test_a_site_behind_a_slow_link_keeps_its_share() -> None:
    shares = 0.2, 0.8, 0.0
    timing = gm.Timing(step_time=1.0, parameters=250e3, payload_dtype="fp32")
    network = gm.Network(bandwidth="1MB/s", workers=[{"worker": 1, "bandwidth": "0.2MB/s"}])
    result = run(
        gm.GASLoC(**AUTO, local_steps="by_time"), shares, 20, network=network, timing=timing
    )
    assert any(event.get("slow_edges") for event in result.history)
    assert_shares(result, shares)


@pytest.mark.parametrize(
    ("shares", "left"), [((0.1, 0.3, 0.6), (0.25, 0.75, 0)), ((0, 0, 1), (0.5, 0.5, 0))]
)
def test_a_repeated_average_divides_a_lost_sites_share(
    shares: Sequence[float], left: Sequence[float]
) -> None:
    faults = Faults(crashes=[CrashAt(worker=2, start=2.0)])
    result = run(gm.DiLoCo(**PLAIN), shares, rounds=1, rate=0.5, faults=faults)
    assert result.averaged["x"].tolist() == pytest.approx(left, abs=1e-5)


def test_the_guard_keeps_a_site_whose_updates_are_far_larger_also_after_a_rejoin() -> None:
    class Unlike(Corners):
        def loss(self, model: Any, batch: Tensor) -> Tensor:
            return super().loss(model, batch) * (1.0 if batch[0, 1] else 0.001)

    faults = Faults(crashes=[CrashAt(worker=1, start=20.0, return_after=10.0, loses_disk=True)])
    result = run(gm.DiLoCo(**PLAIN), (0.99, 0.01), rounds=10, task=Unlike(1.0, 8.0), faults=faults)
    assert "joined" in kinds(result)
    assert "update_rejected" not in kinds(result)


@pytest.mark.extended
def test_a_light_site_whose_loss_rises_has_not_diverged() -> None:
    class Steep(Corners):
        def loss(self, model: Any, batch: Tensor) -> Tensor:
            return super().loss(model, batch) ** (4 if batch[0, 1] else 1)

    result = run(gm.DiLoCo(**PLAIN), (1, 0), rounds=40, rate=0.01, task=Steep(1.0, 1.0))
    assert "diverged" not in kinds(result)


def test_the_guard_still_drops_a_wild_update() -> None:
    result = run(gm.DiLoCo(**PLAIN), (0.5, 0.5), rounds=1, task=Corners(1.0, 1e4))
    assert "update_rejected" in kinds(result)


def test_evaluations_and_exports_are_of_the_weighted_mean(tmp_path: Path) -> None:
    apart = gm.FactoredGossip(**PLAIN, mix1="none", mix2="none")
    saving = {"checkpoint_every": 1, "checkpoint_dir": tmp_path / "run"}
    task = Corners(1.0, 1.0)
    task.build = lambda: nn.ParameterDict({"x": torch.ones(2)})  # type: ignore[method-assign]
    task.loss = lambda model, batch: (model.x - batch[0]).square().sum()  # type: ignore[method-assign]
    result = run(apart, (0.2, 0.8), rounds=2, rate=0.5, task=task, **saving)
    assert result.summary["eval_loss"] == pytest.approx(2 * 0.8**2)
    export_run(tmp_path / "run", tmp_path / "out")
    assert load_file(tmp_path / "out/model.safetensors")["x"].tolist() == pytest.approx([0.2, 0.8])


@pytest.mark.parametrize("base", [gm.DiLoCo, gm.FactoredGossip, gm.GASLoC, gm.LocalMixVR])
def test_a_subclass_with_its_own_loop_refuses_weights(base: type[gm.Method]) -> None:
    class Own(base):  # type: ignore[valid-type,misc]
        async def run(self, ctx: Context, state: MethodState) -> None:
            raise AssertionError

    with pytest.raises(ConfigError, match="cannot weight"):
        run(Own(), (0.2, 0.8))
