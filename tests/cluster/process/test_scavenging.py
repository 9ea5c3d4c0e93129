"""Learners join a running Decoupled run of real processes, and leave it."""

from __future__ import annotations

from collections.abc import Callable

from harnesses.processes import Cluster
from harnesses.scavenging_runs import LEARNERS, NEWCOMERS, RUN, come_and_go


def test_five_join_and_three_leave_and_every_token_is_accounted_for(
    cluster: Callable[..., Cluster],
) -> None:
    seen = come_and_go(cluster(**RUN))
    assert seen["joined"] == [LEARNERS + 1 + index for index in range(NEWCOMERS)]
    assert seen["merged"] > 0
    assert seen["trained"] == (
        seen["merged"] + seen["discarded"] + seen["left_over"] - seen["unheard"]
    )  # fmt: skip


def test_a_run_of_another_method_takes_no_more(cluster: Callable[..., Cluster]) -> None:
    run = cluster(method="diloco", hyperparameters={"inner_steps": 4}, workers=1)
    refused = run.start(1).wait("error")
    assert "there is no worker 1" in refused["message"]
    assert "its method takes no more while it runs" in refused["message"]
