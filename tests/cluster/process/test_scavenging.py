"""Learners join a running Decoupled run of real processes, and leave it."""

from collections.abc import Callable

import pytest

from harnesses.processes import Cluster
from harnesses.scavenging_runs import RUN, come_and_go, drain, goes_on, newest
from harnesses.tiers import scheduled


@pytest.mark.standard
@pytest.mark.parametrize(("learners", "joining", "leaving"), [(2, 2, 2), *scheduled((4, 5, 3))])
def test_learners_join_and_leave_and_every_token_is_accounted_for(
    cluster: Callable[..., Cluster], learners: int, joining: int, leaving: int
) -> None:
    run = cluster(**RUN | {"workers": learners, "deadline_s": 120.0, "keepalive_s": 80.0})
    seen = come_and_go(run, joining, leaving)
    assert seen["joined"] == [learners + 1 + index for index in range(joining)]
    assert seen["merged"] > 0
    assert seen["trained"] == (
        seen["merged"] + seen["discarded"] + seen["left_over"] - seen["unheard"]
    )  # fmt: skip


@pytest.mark.extended
@pytest.mark.parametrize(
    "method", ["gasloc", *scheduled("diloco", "factored_gossip", "local_mixvr")]
)
def test_newcomers_resume_a_run_whose_planned_worker_is_gone(
    cluster: Callable[..., Cluster], method: str
) -> None:
    job = {"method": method, "hyperparameters": {"inner_steps": 2, "codec": "int8"}, "workers": 1}
    job |= {"saves": True, "checkpoint_every": 1, "step_time_s": 0.1}
    run = cluster(**RUN | job, coordinator_settings={"max_workers": 3, "retire_after": 0.5})
    run.start(0).wait("boundary")
    newcomers = [run.start(1), run.start(2)]
    goes_on(newcomers)
    run.workers[0].kill()
    goes_on(newcomers, 4)
    drain(run, None)
    run.coordinator.wait_until("end", lambda process: process.ended)
    saved = newest(newcomers[0], "boundary")["round"]
    run.start_coordinator()
    newcomers = [run.start(1), run.start(2)]
    goes_on(newcomers)
    entries = [e for e in run.coordinator.find("entry") if e["start"] != "wait"]
    assert [(e["start"], e["round"]) for e in entries] == [("checkpoint", saved)] * 2


def test_a_run_of_another_method_takes_no_more(cluster: Callable[..., Cluster]) -> None:
    run = cluster(method="local_sgd", hyperparameters={"inner_steps": 4}, workers=1)
    refused = run.start(1).wait("error")
    assert "there is no worker 1" in refused["message"]
    assert "its method takes no more while it runs" in refused["message"]
