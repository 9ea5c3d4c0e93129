"""Learners join a running Decoupled run of real processes, and leave it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from harnesses.processes import Cluster
from harnesses.scavenging_runs import RUN, come_and_go
from harnesses.tiers import scheduled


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


def test_a_run_of_another_method_takes_no_more(cluster: Callable[..., Cluster]) -> None:
    run = cluster(method="diloco", hyperparameters={"inner_steps": 4}, workers=1)
    refused = run.start(1).wait("error")
    assert "there is no worker 1" in refused["message"]
    assert "its method takes no more while it runs" in refused["message"]
