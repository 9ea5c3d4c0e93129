"""Links are measured as they are: known ones of the simulated network, in virtual time."""

import asyncio

import pytest

from gossamer.cluster.probe import LinkSpeed, measure_link
from gossamer.errors import CommError
from harnesses.conformance.harness import Endpoints
from harnesses.conformance.simulated import SimHarness


@pytest.mark.extended
@pytest.mark.parametrize(("rate", "latency_s"), [(1e5, 0.1), (1.25e7, 0.03), (1e8, 0.0)])
def test_a_known_link_is_measured(rate: float, latency_s: float) -> None:
    found: list[LinkSpeed] = []

    async def scenario(ends: Endpoints) -> None:
        for turn in range(2):
            found.extend(
                await asyncio.gather(
                    measure_link(ends[0], 0, 1, turn=turn), measure_link(ends[1], 1, 0, turn=turn)
                )
            )

    SimHarness(latency_s).run(2, scenario, rate=rate)
    assert len(found) == 4
    for speed in found:
        assert speed.latency_s == pytest.approx(latency_s, abs=1e-4)
        assert speed.rate == pytest.approx(rate, rel=0.05)


def test_a_cut_link_is_an_error_at_both_ends() -> None:
    async def scenario(ends: Endpoints) -> None:
        ends.cut(0, 1)
        both = (measure_link(ends[0], 0, 1), measure_link(ends[1], 1, 0))
        results = await asyncio.gather(*both, return_exceptions=True)
        assert [isinstance(result, CommError) for result in results] == [True, True]

    SimHarness().run(2, scenario)
