"""Syncers that share their sites' links, and the traffic that a run expects."""

from contextlib import closing
from typing import Any

import pytest

from gossamer.errors import ConfigError
from gossamer.methods import DecoupledDiLoCo
from gossamer.runtime.performance.costs import ModelSize
from gossamer.runtime.performance.remedies import traffic_line
from gossamer.sim.clock import VirtualLoop
from gossamer.sim.compute import Timing
from gossamer.sim.faults.schedule import FaultPlan
from gossamer.sim.faults.settings import Faults
from gossamer.sim.network.links import SimNetwork
from gossamer.sim.network.settings import Network
from gossamer.sim.simulate import simulate
from harnesses.goodput_cases import Marks

SPREAD = DecoupledDiLoCo(inner_steps=10, fragments=16, syncers=4, syncers_at="sites")
RATE = 16 * 4 * 4000 / 20  # the model in 20 steps


def records(method: DecoupledDiLoCo, network: Network) -> dict[str, Any]:
    found: dict[str, Any] = simulate(
        method=method, task=Marks([4000] * 16), workers=4, rounds=20, network=network,
        timing=Timing(step_time=1.0), numerics="none",
    ).summary["records"]  # fmt: skip
    return found


@pytest.mark.extended
def test_a_site_carries_its_worker_and_its_syncer() -> None:
    found = records(SPREAD, Network(bandwidth=RATE))["effective_inner_steps"]
    assert found["mean"] == pytest.approx(20 * 2 * 3 / 4, rel=0.15)


def test_a_syncer_is_cut_off_with_its_site_but_not_from_it() -> None:
    faults = FaultPlan(Faults(outages=[{"worker": 0, "start": 0, "duration": 9}]), 5, 0)
    with closing(VirtualLoop()) as loop:
        network = SimNetwork(loop, Network(), 5, faults, 0, hosts={3: 0, 4: 1})
        assert [network.is_up(worker, 3) for worker in range(3)] == [True, False, False]
        assert [network.is_up(worker, 4) for worker in range(3)] == [False, True, True]


def test_a_spread_syncer_has_no_link_to_set() -> None:
    with pytest.raises(ConfigError, match="shares its site's link"):
        records(SPREAD, Network(workers=[{"worker": 4, "bandwidth": "1Gbit/s"}]))


@pytest.mark.parametrize(
    ("method", "words"),
    [
        (SPREAD, "each site about 300 MB"),
        (SPREAD.model_copy(update={"syncers": 8}), "each site about 300 MB"),  # four are spare
        (DecoupledDiLoCo(inner_steps=10), "each site about 200 MB, and the syncer 800 MB"),
    ],
)
def test_the_expected_traffic_of_200_merges(method: DecoupledDiLoCo, words: str) -> None:
    line = traffic_line(method, ModelSize(numel=250_000, num_bytes=1e6), 4, 100, 5)
    assert "every 5 steps" in line and words in line
    assert "To send less" not in line  # which is not worth a higher loss at this size
    partial = traffic_line(
        method, ModelSize(numel=250_000, num_bytes=1e6), 4, 400, 5, merge_size=0.25
    )
    assert partial == line
