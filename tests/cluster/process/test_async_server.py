"""Asynchronous DiLoCo between real processes: the order is the machine's, what is merged is not."""

from collections.abc import Callable
from typing import Any

import pytest
import torch

from gossamer.sim.simulate import SimulationResult, simulate
from harnesses.processes import Cluster

pytestmark = pytest.mark.extended

Start = Callable[..., Cluster]


def run(
    cluster: Start, workers: int
) -> tuple[SimulationResult, list[torch.Tensor], dict[str, Any]]:
    """The simulator's run, the processes' parameters, and what the server has recorded."""
    given = {"inner_steps": 6, "local_steps": "equal"}
    processes = cluster(method="async_diloco", hyperparameters=given, workers=workers, rounds=5)
    processes.start_all()
    job = processes.job
    simulated = simulate(
        method=job.method, task=job.task, training=job.training, seed=job.seed, workers=workers
    )
    rows = []
    for _, end in sorted(processes.finish().items()):
        data = bytearray.fromhex(end["parameters"])
        rows.append(torch.frombuffer(data, dtype=torch.float32))
    (server,) = [process.wait("end")["summary"] for process in processes.syncers.values()]
    return simulated, rows, server["records"]


@pytest.mark.standard
def test_one_worker_and_its_server_give_the_simulators_bits(cluster: Start) -> None:
    simulated, (row,), _ = run(cluster, 1)
    assert torch.equal(row, simulated.parameters[0])


def test_all_that_three_workers_send_is_merged_once(cluster: Start) -> None:
    simulated, rows, records = run(cluster, 3)
    merged = records["merged_samples"]
    assert merged == {"count": 15, "mean": simulated.summary["samples"] / 15}
    assert "refused_samples" not in records
    # Whatever the order is, each worker's last answer lies near where the simulator's does.
    moved = float((simulated.parameters - simulated.parameters.mean()).square().mean().sqrt())
    apart = float((torch.stack(rows) - simulated.parameters).square().mean().sqrt())
    assert apart < 0.3 * moved


def test_a_server_that_is_killed_in_mid_write_costs_nobody_a_sample(cluster: Start) -> None:
    """What it had not on disk it has told nobody: its worker sends it again, with the next."""
    given = {"inner_steps": 6, "local_steps": "equal"}
    processes = cluster(
        method="async_diloco", hyperparameters=given, workers=2, rounds=12,
        step_time_s=0.02, deadline_s=3.0, checkpoint_every=0,
    )  # fmt: skip
    for worker in range(2):
        processes.start(worker)
    server = processes.start_syncer(hold=[("saving", 5)])
    server.wait("held")
    server.kill()
    processes.coordinator.wait("lost", worker=2)
    kept = [path.name for path in (processes.folder / "syncer-000").glob("merge-*")]
    assert max(kept) == "merge-000000004"
    server = processes.start_syncer()

    summaries = [end["summary"] for end in processes.finish().values()]
    assert [summary["rounds_completed"] for summary in summaries] == [12, 12]
    assert any("unanswered" in summary["records"] for summary in summaries)
    samples = sum(summary["samples"] for summary in summaries)
    records = server.wait("end")["summary"]["records"]
    merged = records["merged_samples"]
    assert 4 * samples / 24 + merged["count"] * merged["mean"] == samples
    assert "refused_samples" not in records
