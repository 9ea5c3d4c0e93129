"""Runs between hosts on shaped links: what low bandwidth costs, and a cable that is pulled.

Hosts are network namespaces; where there can be none, these tests are skipped with the reason.
`benchmarks/shaped_links.py` measures the same at full length on a quiet machine.
"""

import time
from pathlib import Path
from typing import Any

import pytest

import gossamer as gm
from gossamer.cluster.job import user_configuration
from gossamer.runtime.membership.spec import SharedSettings
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.testing.namespaces import missing, shaped_hosts
from harnesses.processes import Cluster, Forge, Process

REASON = missing()
pytestmark = [pytest.mark.extended, pytest.mark.skipif(REASON is not None, reason=REASON or "")]

MBIT = 10.0
INNER_STEPS, STEP_TIME_S = 4, 0.1
HEARTBEATS_BYTES_PER_S = 20_000  # roughly; a slow machine sends them for longer


def steady_utilization(worker: Process) -> float:
    """Training time over elapsed time between the first and the last boundary."""
    first, *_, last = worker.find("boundary")
    return float((last["train_time_s"] - first["train_time_s"]) / (last["at"] - first["at"]))


def test_a_run_on_thin_links_takes_what_its_bytes_take(forge: Forge, tmp_path: Path) -> None:
    """All-reduce over training time is 1.78, as in the paper, which leaves 36 % to training.

    A busy machine may make it worse, and nothing can make it better: the link is what it is.
    """
    options: dict[str, Any] = {
        "method": "diloco", "hyperparameters": {"inner_steps": INNER_STEPS}, "workers": 4,
        "rounds": 3, "hidden": 13_500, "step_time_s": STEP_TIME_S, "checkpoint_every": 0,
    }  # fmt: skip
    with shaped_hosts(4, mbit=MBIT) as hosts:
        began = time.monotonic()
        run = Cluster(forge, tmp_path, hosts, **options)
        run.start_all()
        ends = run.finish()
        heartbeats = HEARTBEATS_BYTES_PER_S * (time.monotonic() - began)
        measured = sum(map(steady_utilization, run.workers.values())) / 4
        sent = [hosts.sent_bytes(worker) for worker in range(4)]
    job = run.job
    predicted = simulate(
        method=job.method, task=job.task, training=job.training, seed=job.seed,
        network=Network(bandwidth=MBIT * 1e6 / 8), timing=Timing(step_time=STEP_TIME_S),
    )  # fmt: skip
    expected = predicted.summary["utilization"]
    assert 0 < measured < expected + 0.05, (measured, expected)
    for worker, end in ends.items():
        assert end["parameters"] == bytes(predicted.parameters[worker].numpy()).hex()
        payload = end["summary"]["bytes_sent"]
        assert payload < sent[worker] < 1.1 * payload + heartbeats  # headers, TLS and so on


def test_a_worker_whose_cable_was_out_comes_back(forge: Forge, tmp_path: Path) -> None:
    """The others go on meanwhile, and its state is then theirs."""
    options: dict[str, Any] = {
        "method": "diloco", "hyperparameters": {"inner_steps": INNER_STEPS}, "workers": 3,
        "rounds": 100_000, "step_time_s": 0.03, "deadline_s": 3.0, "checkpoint_every": 0,
    }  # fmt: skip
    with shaped_hosts(3, mbit=MBIT) as hosts:
        run = Cluster(forge, tmp_path, hosts, **options)
        run.start_all()
        away, others = run.workers[2], run.others(2)
        away.wait("boundary", round=2)
        hosts.cut(2)
        run.coordinator.wait("lost", worker=2)
        newest = max(process.find("boundary")[-1]["round"] for process in others)
        for process in others:
            process.wait("boundary", round=newest + 2)
        assert not away.find("joined")
        hosts.restore(2)
        joined = away.wait("joined")
        donor, back_in = run.workers[joined["donor"]], joined["round"]
        assert joined["digest"] == donor.wait("boundary", round=back_in)["digest"]
        for round_index in (back_in + 1, back_in + 2):
            digests = {p.wait("boundary", round=round_index)["digest"] for p in [away, *others]}
            assert len(digests) == 1, round_index


def test_a_link_that_is_cut_holds_up_an_all_reduce_no_longer_than_it_is(
    forge: Forge, tmp_path: Path
) -> None:
    """Both ends of it learn that nothing gets through, and do not wait for the deadline."""
    deadline_s = 3600.0  # a process that waits for it fails the test
    cut_s = 9.0  # longer than a sender goes on trying to withdraw
    options: dict[str, Any] = {
        "method": "diloco", "hyperparameters": {"inner_steps": INNER_STEPS}, "workers": 3,
        "rounds": 100_000, "step_time_s": 0.03, "deadline_s": deadline_s, "checkpoint_every": 0,
    }  # fmt: skip
    with shaped_hosts(3, mbit=MBIT) as hosts:
        run = Cluster(forge, tmp_path, hosts, **options)
        run.start_all()
        for process in run.workers.values():
            process.wait("boundary", round=2)
        hosts.part(0, 1)
        stands_at = max(p.find("boundary")[-1]["round"] for p in run.workers.values()) + 1
        for process in run.workers.values():
            process.nothing_for("boundary", cut_s / 3, round=stands_at + 1)
        hosts.reunite(0, 1)
        done = [p.wait("boundary", round=stands_at + 2) for p in run.workers.values()]
        assert len({event["digest"] for event in done}) == 1
        assert not run.coordinator.find("lost")


def test_a_cable_that_is_out_for_less_than_the_keepalive_costs_nobody_a_place(
    forge: Forge, tmp_path: Path
) -> None:
    """Loops of the users' own, which learn the keepalive from the coordinator."""
    keepalive_s, cut_s = 30.0, 9.0
    options: dict[str, Any] = {
        "method": "local_sgd", "hyperparameters": {"inner_steps": INNER_STEPS}, "workers": 2,
        "rounds": 100_000, "step_time_s": 0.03, "deadline_s": 60.0,
    }  # fmt: skip
    options["coordinator_settings"] = {
        "configuration": user_configuration(
            gm.LocalSGD(inner_steps=INNER_STEPS),
            gm.Training(workers=2, rounds=100_000),
            SharedSettings(deadline_s=60.0, keepalive_s=keepalive_s),
        )
    }
    with shaped_hosts(2, mbit=MBIT) as hosts:
        run = Cluster(forge, tmp_path, hosts, **options)
        run.start_all(program="own_loop")
        for process in run.workers.values():
            process.wait("boundary", round=2)
        hosts.cut(1)
        run.coordinator.nothing_for("lost", cut_s)
        stood_at = max(p.find("boundary")[-1]["round"] for p in run.workers.values())
        hosts.restore(1)
        for process in run.workers.values():
            process.wait("boundary", round=stood_at + 2)
        assert not run.coordinator.find("lost")
