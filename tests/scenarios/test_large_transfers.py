"""Transfers that are long or large: moving bytes keep an average alive, but not a hung worker.

The other scenarios have models of a few hundred bytes, and the simulator derives a deadline that
fits its links. Neither shows what a real model does on a slow link.
"""

from collections.abc import Callable
from typing import Any

import pytest
import torch

from gossamer.methods import build_method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, StuckTraining
from gossamer.sim.network.links import Network, PairLink, WorkerLink
from gossamer.sim.simulate import SimulationResult, simulate
from harnesses.listeners import Warnings
from harnesses.processes import Cluster
from harnesses.programs import make_job
from harnesses.scenario_runs import RUN
from harnesses.tiers import scheduled
from harnesses.toy_tasks import Quadratic

pytestmark = pytest.mark.extended

Start = Callable[..., Cluster]
DEADLINE_S = 8.0
TIMING = Timing(step_time=1, parameters=4e6, payload_dtype="fp32")
SLOW_LINKS: dict[str, dict[str, Any]] = {  # 16 MB of parameters take several deadlines
    "one path": {"pairs": [PairLink(source=0, destination=1, bandwidth=15e4)]},
    "one upload": {"workers": [WorkerLink(worker=0, upload=3e5)]},
    "one download": {"workers": [WorkerLink(worker=0, download=3e5)]},
    "all links": {"bandwidth": 3e5},
}
each_slow_link = pytest.mark.parametrize("links", SLOW_LINKS)


def simulated(
    method: str,
    links: dict[str, Any],
    deadline_s: float = DEADLINE_S,
    size: int = 400,
    **given: Any,
) -> SimulationResult:
    return simulate(
        method=build_method(method, {"inner_steps": 4}), workers=4, measure=Measure(every=0),
        task=Quadratic(num_workers=4, num_parameters=size, heterogeneity=1.0),
        network=Network(deadline=deadline_s, latency=0.01, **links),
        **{"rounds": 6, "timing": TIMING, **given},
    )  # fmt: skip


def losses_of(result: SimulationResult) -> list[tuple[int, str]]:
    return [(e["worker"], e["cause"]) for e in result.history if e["kind"] == "lost"]


@pytest.mark.matrix
@each_slow_link
@pytest.mark.parametrize(("method", "size"), [("diloco", 9000), ("local_mixvr", 400)])
def test_a_simulated_average_over_slow_links_does_not_depend_on_the_deadline(
    method: str, size: int, links: str
) -> None:
    """Workers were removed, or all ended after 1,000 attempts. 9,000 values go in 8 segments."""
    warnings, slow = Warnings(), SLOW_LINKS[links]
    result = simulated(method, slow, size=size, rounds=2, listener=warnings)
    patient = simulated(method, slow, 1e5, size=size, rounds=2)
    assert torch.equal(result.parameters, patient.parameters)
    assert result.summary["time_s"] == patient.summary["time_s"]
    assert any("is still receiving from worker" in line for line in warnings.said)


@pytest.mark.sampled
@pytest.mark.matrix
@each_slow_link
@pytest.mark.parametrize(
    "method", ["GlobalM1", "LocalM1M2", "gasloc", "ad_psgd", "sgp", "async_diloco"]
)
def test_slow_links_cost_no_simulated_worker_its_place(method: str, links: str) -> None:
    assert losses_of(simulated(method, SLOW_LINKS[links])) == []


def test_a_simulated_average_is_sent_once_however_late_some_workers_come() -> None:
    """The fast ones repeated it at each deadline, and the slow ones then did all attempts too."""
    timing = TIMING.model_copy(update={"speeds": (1, 1, 0.01, 0.02)})
    result, patient = (
        simulated("diloco", SLOW_LINKS["all links"], deadline_s, rounds=2, timing=timing)
        for deadline_s in (DEADLINE_S, 1e5)
    )
    for figure in ("time_s", "bytes_sent_total", "parameters_sha256"):
        assert result.summary[figure] == patient.summary[figure]


def test_a_slow_partner_costs_no_simulated_worker_its_place() -> None:
    """A worker that waited for it in two meetings in a row was removed."""
    timing = Timing(step_time=1, speeds=(1, 1, 0.15, 1))
    assert losses_of(simulated("ad_psgd", {}, rounds=8, timing=timing)) == []


@pytest.mark.parametrize("method", ["diloco", *scheduled("GlobalM1LocalM2", "ad_psgd", "sgp")])
def test_a_simulated_joiner_waits_for_a_donor_that_is_behind_the_others(method: str) -> None:
    faults = Faults(crashes=[CrashAt(worker=2, start=20, return_after=5)])
    result = simulated(method, SLOW_LINKS["all links"], rounds=8, faults=faults)
    assert losses_of(result) == [(2, "crash")]
    assert result.workers == (0, 1, 2, 3)


def test_a_simulated_worker_whose_training_hangs_is_removed_although_it_receives() -> None:
    faults = Faults(stuck=[StuckTraining(worker=1, start=1, duration=10_000)])
    result = simulated("diloco", SLOW_LINKS["all links"], faults=faults)
    (loss,) = result.summary["lost"]
    assert (loss["worker"], loss["cause"]) == (1, "hang") and loss["time_s"] < 3 * DEADLINE_S


def test_an_average_over_a_slow_link_is_completed_by_all_between_processes(cluster: Start) -> None:
    """Worker 0 receives 4 MB in each of the two phases, which takes it two deadlines."""
    options = {**RUN, "rounds": 1, "hidden": 136_000, "deadline_s": 3.0}
    options["hyperparameters"] = {"inner_steps": 1}
    run = cluster(**options)
    for worker in range(3):
        run.start(worker, rate=None if worker else 700_000, uploads_freely=True)
    job = make_job(options, lambda point, round_index: None)
    expected = simulate(method=job.method, task=job.task, training=job.training, seed=job.seed)
    for worker, end in run.finish().items():
        assert end["parameters"] == bytes(expected.parameters[worker].numpy()).hex()
    assert not run.coordinator.find("lost")


@pytest.mark.parametrize("method", ["diloco", "decoupled_diloco"])
def test_a_process_whose_training_hangs_is_removed_although_it_receives(
    cluster: Start, method: str
) -> None:
    """Each repeated attempt and each update of a syncer renewed its lease."""
    more = {"fragments": 2, "due_steps": 1} if method == "decoupled_diloco" else {}
    hyperparameters = {"inner_steps": 4, **more}
    options = {"method": method, "hyperparameters": hyperparameters, "deadline_s": 3.0}
    run = cluster(**RUN | options, hidden=20_000)
    run.start_all({1: [("training", 2)]})
    run.workers[1].wait("held")
    assert run.coordinator.wait("lost", worker=1)["cause"] == "hang"
