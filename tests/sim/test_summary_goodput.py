"""The goodput of simulated runs, against times that follow from their settings."""

from typing import Any

import pytest

from gossamer.comm.context import Context, MethodState
from gossamer.methods import DiLoCo, build_method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, LeaveAt
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from harnesses.toy_tasks import TinyMLP

H, ROUNDS = 4, 10


def summary(speeds: tuple[float, float] = (1.0, 1.0), **given: Any) -> dict[str, Any]:
    """Of two workers whose steps take a second, on links that take no time."""
    given.setdefault("method", DiLoCo(inner_steps=H))
    return simulate(
        task=TinyMLP(), workers=2, rounds=ROUNDS, timing=Timing(step_time=1.0, speeds=speeds),
        network=Network(bandwidth="100Gbit/s", latency=0.0), measure=Measure(every=0), **given,
    ).summary  # fmt: skip


def test_a_site_that_finishes_early_is_idle_to_the_end() -> None:
    method = build_method("async_diloco", {"inner_steps": H, "local_steps": "equal"})
    found = summary((1.0, 0.5), method=method)
    assert found["utilization"] == pytest.approx(1.0, abs=1e-3)
    assert found["goodput"] == pytest.approx(0.75, abs=1e-3)


def test_discarded_work_is_not_good() -> None:
    class Wasteful(DiLoCo):
        async def run(self, ctx: Context, state: MethodState) -> None:
            async for _ in ctx.rounds(state):
                await ctx.train(H)
                ctx.record("discarded_s", 1.0)

    assert summary(method=Wasteful(inner_steps=H))["goodput"] == pytest.approx(1 - 1 / H)


def test_a_crash_loses_its_round_and_the_time_dead_counts() -> None:
    """Rounds take 8 s; the fast worker has done its third, and dies while it waits."""
    found = summary((1.0, 0.5), faults=Faults(crashes=(CrashAt(worker=0, start=22.0),)))
    assert found["goodput"] == pytest.approx((2 * 4 + ROUNDS * 8) / (2 * found["time_s"]))


def test_rounds_that_are_trained_again_count_once() -> None:
    crashes = tuple(CrashAt(worker=w, start=30.0, return_after=5.0) for w in range(2))
    found = summary(faults=Faults(crashes=crashes), checkpoint_every=5)
    assert found["train_time_s"] == (ROUNDS + 2) * H
    assert found["goodput"] == pytest.approx(ROUNDS * H / found["time_s"])


def test_a_drained_site_no_longer_counts() -> None:
    found = summary(faults=Faults(leaves=(LeaveAt(worker=1, start=5.0),)))
    assert found["goodput"] == pytest.approx(1.0, abs=1e-3)
