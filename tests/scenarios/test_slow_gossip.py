"""Gossip waits for a slow worker, not for a dead one, and says so when it has stopped mixing."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from gossamer.errors import RunFailed
from gossamer.methods import build_method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import (
    BrokenPath,
    CoordinatorRestart,
    CrashAt,
    Faults,
    Hang,
    LeaveAt,
    Outage,
    StuckTraining,
)
from gossamer.sim.network.links import Network, WorkerLink
from gossamer.sim.simulate import SimulationResult, simulate
from harnesses.listeners import Warnings
from harnesses.stops import assert_same, stopped_again_and_again
from harnesses.toy_tasks import Quadratic

DEADLINE_S, ROUND_S, FOR_EVER = 8.0, 4.0, 1e6
METHODS: dict[str, dict[str, Any]] = {
    "gasloc": {},
    "gasloc_accelerated": {},
    "GlobalM1LocalM2": {},
    "LocalM1M2": {},
    "factored_gossip": {"mix1": "global", "mix2": "global"},
    "noloco": {},
    "dsgd": {},
    "dadam": {},
    "slowmo": {},
    "sgp": {},
    "ad_psgd": {},
    "a2cid2": {},
}
SLOW: dict[str, dict[str, Any]] = {  # a round of worker 2 takes more than three deadlines
    "steps": {"timing": Timing(step_time=1, speeds=(1, 1, 0.15, 1, 1))},
    "link": {
        "timing": Timing(step_time=1, parameters=4e6, payload_dtype="fp32"),
        "links": {"workers": [WorkerLink(worker=2, upload=6e5)]},
    },
}


def simulated(
    method: str,
    deadline_s: float = DEADLINE_S,
    *,
    workers: int = 5,
    links: dict[str, Any] | None = None,
    settings: dict[str, Any] | None = None,
    **given: Any,
) -> SimulationResult:
    return simulate(
        method=build_method(
            method, {"inner_steps": 4, **METHODS.get(method, {}), **(settings or {})}
        ),
        workers=workers,
        measure=Measure(every=0),
        task=Quadratic(num_workers=workers, num_parameters=8, heterogeneity=1.0),
        network=Network(deadline=deadline_s, latency=0.01, **(links or {})),
        **{"rounds": 3, "timing": Timing(step_time=1), **given},
    )


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "slow"),
    [(method, "steps") for method in METHODS]
    + [(method, "link") for method in ("gasloc", "GlobalM1LocalM2", "sgp", "ad_psgd")],
)
def test_the_result_with_a_slow_worker_does_not_depend_on_the_deadline(
    method: str, slow: str
) -> None:
    result, patient = (simulated(method, d, **SLOW[slow]) for d in (DEADLINE_S, FOR_EVER))
    assert result.summary["failed_exchanges"] == 0 and not result.summary["lost"]
    assert torch.equal(result.parameters, patient.parameters)
    assert result.summary["time_s"] == patient.summary["time_s"]


@pytest.mark.extended
def test_a_slow_worker_is_waited_for_along_a_ring_and_without_the_coordinator() -> None:
    """Most workers wait for one that waits itself, up to six rounds ahead of the slow one."""
    warnings = Warnings()
    result = simulated(
        "gasloc",
        workers=12,
        rounds=8,
        settings={"topology": "ring", "allow_unstable": True},
        timing=Timing(step_time=1, speeds=(0.13, *[1] * 11)),
        faults=Faults(coordinator_restarts=[CoordinatorRestart(start=1, duration=120)]),
        listener=warnings,
    )
    assert result.summary["failed_exchanges"] == 0 and not result.summary["lost"]
    assert len(warnings.said) == 12
    assert sum("makes progress, so it is waited for" in line for line in warnings.said) == 11
    assert sum("worker 0 is a straggler" in line for line in warnings.said) == 1
    assert any("for worker 1, which is held up by worker 0" in line for line in warnings.said)


@pytest.mark.matrix
@pytest.mark.parametrize("method", ["gasloc", "GlobalM1LocalM2", "sgp", "ad_psgd"])
@pytest.mark.parametrize(
    "fault",
    [
        {"crashes": [CrashAt(worker=2, start=0.5)]},
        {"hangs": [Hang(worker=2, start=0.5, duration=1000)]},
        {"stuck": [StuckTraining(worker=2, start=0.5, duration=1000)]},
        {"outages": [Outage(worker=2, start=0.5, duration=1000)]},
    ],
    ids=lambda fault: next(iter(fault)),
)
def test_a_partner_without_progress_costs_a_bounded_wait_even_without_the_coordinator(
    method: str, fault: dict[str, Any]
) -> None:
    """Each of the at most 16 exchanges of a round may cost a deadline, and the first a bit more."""
    ends: list[float] = []

    class Ends(Warnings):
        def on_event(self, kind: str, fields: dict[str, Any]) -> None:
            if kind == "activity" and fields["worker"] != 2:
                ends.append(fields["time_s"])

    away = [CoordinatorRestart(start=0.25, duration=900)]
    faults = Faults(**fault, coordinator_restarts=away)
    result = simulated(method, workers=4, rounds=1, faults=faults, listener=Ends())
    assert result.summary["failed_exchanges"] > 0
    exchanges = {"gasloc": 1, "GlobalM1LocalM2": 3}.get(method, 16)
    assert len(ends) == 3 and max(ends) < ROUND_S + (exchanges + 1) * DEADLINE_S


def test_failed_exchanges_are_counted_and_each_worker_warns_of_its_first() -> None:
    """Three workers on a ring: in each round both ends of the broken link lose one exchange."""
    warnings = Warnings()
    faults = Faults(broken_paths=[BrokenPath(source=0, destination=1, start=0, duration=FOR_EVER)])
    result = simulated("gasloc", workers=3, faults=faults, listener=warnings)
    assert result.summary["failed_exchanges"] == 2 * 3
    failed = sorted(line for line in warnings.said if "has failed in round 0" in line)
    assert [line.split(" has failed")[0] for line in failed] == [
        "an exchange (mix) of worker 0 with worker 1",
        "an exchange (mix) of worker 1 with worker 0",
    ]
    assert not any("drifted" in line for line in warnings.said)  # both mix with worker 2


def test_the_first_repeated_average_is_warned_of_with_its_cause() -> None:
    warnings = Warnings()
    faults = Faults(crashes=[CrashAt(worker=2, start=0.5)])
    result = simulated("diloco", workers=3, faults=faults, listener=warnings)
    repeats = [line for line in warnings.said if "repeats an average" in line]
    assert result.summary["retries"] > 0 and len(repeats) == 2
    assert all("in round 0: worker 2 " in line for line in repeats)


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("method", ["gasloc", "GlobalM1LocalM2", "LocalM1M2", "sgp"])
@pytest.mark.parametrize(
    ("group", "duration", "told"),
    [
        ((2,), FOR_EVER, "worker 2 has not mixed with any other"),
        ((0, 1), FOR_EVER, "not mixed with"),
        ((2,), 30, None),
    ],
)
def test_a_run_that_ends_without_mixing_is_told_from_one_that_has_recovered(
    method: str, group: tuple[int, ...], duration: float, told: str | None
) -> None:
    warnings = Warnings()
    paths = [
        BrokenPath(source=a, destination=b, both_ways=True, start=5, duration=duration)
        for a in group
        for b in set(range(4)) - set(group)
    ]
    simulated(method, workers=4, rounds=12, faults=Faults(broken_paths=paths), listener=warnings)
    drifted = [line for line in warnings.said if "drifted" in line]
    assert any(told in line for line in drifted) if told else not drifted


def test_a_run_whose_other_workers_have_died_has_not_drifted() -> None:
    warnings = Warnings()
    faults = Faults(
        crashes=[CrashAt(worker=1, start=5)],
        coordinator_restarts=[CoordinatorRestart(start=1, duration=45)],
    )
    result = simulated("gasloc", workers=2, rounds=10, faults=faults, listener=warnings)
    assert result.summary["failed_exchanges"] >= 3
    assert not any("drifted" in line for line in warnings.said)


def test_a_stop_does_not_make_a_worker_that_is_behind_catch_up_alone() -> None:
    """Worker 2 is slow and cut off from the others, so they are many rounds ahead when all stop."""
    ends: dict[int, int] = {}

    class Ends(Warnings):
        def on_event(self, kind: str, fields: dict[str, Any]) -> None:
            if kind == "activity":
                ends[fields["worker"]] = fields["round"]

    faults = Faults(
        broken_paths=[
            BrokenPath(source=other, destination=2, both_ways=True, start=0, duration=FOR_EVER)
            for other in (0, 1)
        ],
        leaves=[LeaveAt(worker=worker, start=80) for worker in range(3)],
    )
    timing = Timing(step_time=1, speeds=(1, 1, 0.15))
    with pytest.raises(RunFailed, match="shut down"):
        simulated("gasloc", workers=3, rounds=50, timing=timing, faults=faults, listener=Ends())
    assert ends[0] == ends[1] >= 10 and ends[2] <= 4  # a round of it takes 30 s


@pytest.mark.extended
def test_a_run_with_a_slow_worker_is_resumed_bit_for_bit(tmp_path: Path) -> None:
    """The slow worker passes each saved boundary long after the others have begun to wait."""
    run = partial(simulated, "LocalM1M2", **SLOW["steps"])
    assert_same(run(), stopped_again_and_again(run, tmp_path))
