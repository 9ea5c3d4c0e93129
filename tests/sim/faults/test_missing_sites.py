"""A run that ends long after losing a site with its own data says so."""

from typing import Any

import pytest

from gossamer.methods import DecoupledDiLoCo, DiLoCo, Method
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.membership.absence import Attendance
from gossamer.runtime.membership.records import MemberRecord
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.listener import Listener
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP


def verdicts(method: Method, crash: CrashAt, weights: Any = "equal") -> list[str]:
    """Return the warnings of a spoilt result, after 12 rounds of 100 s."""
    events: list[dict[str, Any]] = []

    class Recording(Listener):
        def on_event(self, kind: str, fields: dict[str, Any]) -> None:
            events.append(fields)

    simulate(
        method=method, task=TinyMLP(), workers=2, rounds=12, timing=Timing(step_time=25.0),
        training=Training(data_weights=weights), faults=Faults(crashes=(crash,)),
        measure=Measure(every=0), listener=Recording(),
    )  # fmt: skip
    return [event["message"] for event in events if event.get("code") == "spoilt"]


@pytest.mark.extended
@pytest.mark.parametrize("method", [DiLoCo(inner_steps=4), DecoupledDiLoCo(inner_steps=4)])
def test_only_a_long_absence_at_the_end_spoils_the_result(method: Method) -> None:
    assert verdicts(method, CrashAt(worker=1, start=380)) == [
        "the model lacks the data of worker 1: round 3 of 12 was the last that had all sites"
    ]
    assert not verdicts(method, CrashAt(worker=1, start=380, return_after=200))
    assert not verdicts(method, CrashAt(worker=1, start=1180))


@pytest.mark.parametrize("weights", [None, (1.0, 0.0)])
def test_a_site_without_a_weight_is_not_missed(weights: Any) -> None:
    assert not verdicts(DiLoCo(inner_steps=4), CrashAt(worker=1, start=380), weights)


@pytest.mark.parametrize(("rounds", "needed"), [(1, 1), (5, 4), (40, 36), (1000, 990)])
def test_the_rounds_that_a_site_may_miss(rounds: int, needed: int) -> None:
    seats = [MemberRecord(0, "worker", phase="finished"), MemberRecord(1, "worker")]
    assert not Attendance((0.5, 0.5), {1: needed}).failure(seats, rounds)
    assert "worker 1" in Attendance((0.5, 0.5), {1: needed - 1}).failure(seats, rounds)
