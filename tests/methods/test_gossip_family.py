"""The gossip family in the simulated world: resuming, losses, one worker, buffers, no numerics."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from gossamer.methods import ADPSGD, DSGD, SGP, A2CiD2, LocalDAdam, Method, NoLoCo, SlowMo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, Hang, Partition
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.stops import assert_same, stopped_again_and_again
from harnesses.toy_tasks import TinyMLP

METHODS: list[Method] = [
    NoLoCo(inner_steps=3),
    NoLoCo(inner_steps=3, group_size=3),
    DSGD(inner_steps=3),
    DSGD(inner_steps=3, order="adapt_then_combine", local_steps=1, topology="random_pairs"),
    LocalDAdam(inner_steps=3, outer_momentum=0.5),
    ADPSGD(inner_steps=3),
    ADPSGD(inner_steps=3, wait_for_meetings=True),
    SGP(inner_steps=3),
    SGP(inner_steps=3, topology="star"),
    A2CiD2(inner_steps=3, topology="ring"),
    SlowMo(inner_steps=3),
    SlowMo(inner_steps=3, base="gossip"),
]
# Jitter and unequal links spread the workers, so that their rounds overlap on the links.
NETWORK = Network(
    bandwidth="1MB/s", latency="50ms", failure_probability=0.1, deadline="60s",
    workers=[{"worker": 1, "bandwidth": "0.4MB/s"}],
)  # fmt: skip
TIMING = Timing(step_time=1.0, parameters=3e5, jitter=0.3, speeds=[1.0, 0.8, 1.3, 1.0, 0.9])

every_method = pytest.mark.parametrize(
    "method", METHODS, ids=lambda m: f"{m.name}{METHODS.index(m)}"
)


def run(method: Method, **given_: Any) -> SimulationResult:
    given_.setdefault("task", TinyMLP())
    given_.setdefault("workers", 5)
    given_.setdefault("rounds", 6)
    given_.setdefault("network", NETWORK)
    given_.setdefault("timing", TIMING)
    given_.setdefault("measure", Measure(every=2))
    given_.setdefault("training", Training(learning_rate=0.02, warmup_steps=5))
    return simulate(method=method, seed=5, **given_)


@pytest.mark.extended
@pytest.mark.sampled
@every_method
def test_a_worker_crashes_and_returns_and_every_boundary_can_be_gone_on_from(
    method: Method, tmp_path: Path
) -> None:
    crash = CrashAt(worker=2, start=5, return_after=6)
    crashes = partial(run, method, faults=Faults(crashes=[crash]), rounds=7)
    whole = crashes()
    assert [event["worker"] for event in whole.history if event["kind"] == "joined"] == [2]
    assert whole.workers == (0, 1, 2, 3, 4)
    losses = [event["eval_loss"] for event in whole.history if event["kind"] == "measure"]
    assert losses[-1] < losses[0]
    assert_same(stopped_again_and_again(crashes, tmp_path), whole)


@pytest.mark.sampled
@every_method
def test_a_crash_for_good_leaves_the_others_running(method: Method) -> None:
    result = run(method, rounds=4, faults=Faults(crashes=[CrashAt(worker=1, start=7)]))
    assert result.workers == (0, 2, 3, 4)
    assert bool(torch.isfinite(result.parameters).all())


@pytest.mark.extended
@pytest.mark.sampled
@every_method
def test_a_partition_and_a_hang_end_and_all_go_on(method: Method) -> None:
    faults = Faults(
        partitions=[Partition(groups=[[0, 1], [2, 3, 4]], start=3, duration=10)],
        hangs=[Hang(worker=3, start=18, duration=10)],
    )
    result = run(method, faults=faults, rounds=9)
    assert result.summary["rounds"] == 9
    assert result.workers == (0, 1, 2, 3, 4)


@every_method
def test_one_worker_sends_nothing_and_trains_alone(method: Method) -> None:
    quick = Network()
    one = run(method, workers=1, rounds=2, timing=Timing(), network=quick)
    assert one.summary["bytes_sent_total"] == 0
    assert one.summary["utilization"] == 1.0
    if isinstance(method, NoLoCo | SlowMo):
        return  # outer momentum works alone, too
    dsgd = DSGD(inner_steps=3, topology="complete")
    alone = run(dsgd, workers=1, rounds=2, timing=Timing(), network=quick)
    assert torch.allclose(one.parameters, alone.parameters, rtol=0, atol=1e-6)


@pytest.mark.sampled
@every_method
def test_without_numerics_time_and_bytes_are_the_same(method: Method) -> None:
    real, none = (run(method, rounds=3, numerics=kind) for kind in ("real", "none"))
    for name in ("time_s", "bytes_by_kind", "utilization", "samples", "failed_transfers"):
        assert none.summary[name] == real.summary[name], name


class Counting(nn.Module):
    """A linear map, a running mean of its inputs and a counter of its batches."""

    mean: Tensor
    batches: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(6, 4)
        self.register_buffer("mean", torch.zeros(6))
        self.register_buffer("batches", torch.zeros((), dtype=torch.int64))

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            self.mean.lerp_(inputs.mean(0), 0.1)
            self.batches += 1
        output: Tensor = self.linear(inputs)
        return output


class WithBuffers(TinyMLP):
    """TinyMLP's data for `Counting`."""

    def build(self) -> nn.Module:  # type: ignore[override]
        return Counting()


@pytest.mark.sampled
@every_method
def test_buffers_are_mixed_as_well(method: Method) -> None:
    result = run(
        method, task=WithBuffers(), workers=4, rounds=2, timing=Timing(), network=Network()
    )
    sent = result.summary["bytes_by_kind"]
    assert sent["buffers"] > 0 and sent["counters"] > 0
    assert int(result.averaged["batches"]) == 6
    # A running mean is linear in its inputs, and mixes conserve the sum over the workers.
    expected = torch.zeros(6)
    for step in range(6):
        inputs = torch.cat([WithBuffers().train_batch(worker, step)[0] for worker in range(4)])
        expected = 0.9 * expected + 0.1 * inputs.mean(0)
    assert torch.allclose(result.averaged["mean"], expected, rtol=0, atol=1e-6)


class Poisoned(TinyMLP):
    """The loss of worker 1 is NaN from its eighth step on."""

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        inputs, targets = super().train_batch(worker, step)
        return inputs, targets * (float("nan") if worker == 1 and step >= 7 else 1.0)


@pytest.mark.extended
@pytest.mark.sampled
@every_method
def test_a_worker_that_diverges_ends_and_reaches_nobody(method: Method) -> None:
    result = run(method, task=Poisoned(), rounds=4)
    assert result.workers == (0, 2, 3, 4)
    assert [lost["cause"] for lost in result.summary["lost"]] == ["non_finite"]
    assert bool(torch.isfinite(result.parameters).all())
