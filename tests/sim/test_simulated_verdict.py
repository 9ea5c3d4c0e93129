"""The verdict on simulated runs, against times that follow from their settings."""

import re
from typing import Any

import pytest

from gossamer.lab.plan.model import planned_model
from gossamer.methods import DiLoCo, build_method
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.performance.verdict import Verdict
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from harnesses.toy_tasks import TinyMLP

H, ROUNDS = 4, 10


def verdict(bandwidth: float = 1e10, speed: float = 1.0, **given: Any) -> Verdict:
    """Of two workers whose steps take a second; `speed` is the second one's."""
    given = {"method": DiLoCo(inner_steps=H), "task": TinyMLP(), "rounds": ROUNDS, **given}
    summary = simulate(
        workers=2, timing=Timing(step_time=1.0, speeds=(1, speed)), numerics="none",
        network=Network(bandwidth=bandwidth, latency=0.0), measure=Measure(every=0), **given,
    ).summary  # fmt: skip
    found = Verdict(**summary["verdict"])
    assert (found.bytes_sent, found.goodput) == (summary["bytes_sent_total"], summary["goodput"])
    return found


def test_a_healthy_run_takes_half_the_time_and_gets_no_advice() -> None:
    found = verdict()
    assert found.trained == found.planned
    assert found.alone_s == pytest.approx(2 * H * ROUNDS)
    work, time, gain, cost, note = found.lines()
    assert gain == "gain: 2.0 times as fast, so the sites pay"
    assert "with a goodput of 100%;" in work and "not an equal model" in note
    assert time.startswith("virtual time: 40 s, 0.022 machine-hours; the fastest of 2 sites")
    assert (cost, found.remedy) == ("largest cost: none stands out", None)


def test_a_slow_site_costs_its_own_time_and_the_wait_for_it() -> None:
    found = verdict(speed=0.25)
    assert found.alone_s == pytest.approx(2 * H * ROUNDS)
    assert found.cost == (
        "a slow site, as worker 1 has 25% of the fastest's speed, and the others wait for it "
        "(75% of the machine time)"
    )


@pytest.mark.parametrize(("speed", "cause"), [(0.7, "slow_link"), (0.2, "slow_site")])
def test_the_larger_of_two_costs_is_named(speed: float, cause: str) -> None:
    as_long_as_the_steps = verdict().bytes_sent / 2 / (H * ROUNDS)
    assert verdict(as_long_as_the_steps, speed).cause == cause


def test_a_dead_site_lacks_its_examples_and_is_not_called_slow() -> None:
    found = verdict(faults=Faults(crashes=(CrashAt(worker=1, start=2 * H + 0.5),)))
    assert found.trained / found.planned == (ROUNDS + 2) / (2 * ROUNDS)
    assert found.cause == "absence" and "worker 1" in found.cost


@pytest.mark.extended
def test_a_link_with_partial_merges_is_named_with_the_speed_that_ends_them() -> None:
    method = build_method("recommended", {"fragments": 2})
    given = {"method": method, "task": planned_model("100M"), "rounds": 20}
    slow = verdict(1.2e6, **given)
    assert slow.goodput > 0.9 and slow.cause == "slow_link"
    (factor,) = re.findall(r"(\d+) times as fast", slow.remedy)
    assert verdict(int(factor) * 1.2e6, **given | {"rounds": 8}).cause is None
