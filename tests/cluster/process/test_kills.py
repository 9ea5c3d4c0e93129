"""A few lives of runs of which everything is killed at once; `tests/stress/kill_everything.py` has
hundreds, at random moments.
"""

from collections.abc import Callable
from typing import Any

import pytest

from harnesses.kills import Death, Kills
from harnesses.processes import Cluster
from harnesses.tiers import scheduled

RUN: dict[str, Any] = {
    "hyperparameters": {"inner_steps": 4},
    "workers": 2,
    "rounds": 100_000,
    "step_time_s": 0.01,
    "deadline_s": 60.0,
    "saves": True,
}
DEATHS = {
    "diloco": [
        Death(point="saving"),
        Death(point="naming", place=1, loses="store"),
        Death(point="storing", ahead=2),
        Death(point="removing", loses="worker"),
    ],
    "GlobalM1LocalM2": [Death(point="training", place=1, ahead=2), Death(is_early=True, events=9)],
    "decoupled_diloco": [Death(point="saving", place=2), Death(point="naming", loses="store")],
}


@pytest.mark.extended
@pytest.mark.parametrize("method", ["diloco", "decoupled_diloco", *scheduled("GlobalM1LocalM2")])
def test_a_run_of_which_everything_is_killed_loses_a_round_at_most_and_leaves_nothing(
    cluster: Callable[..., Cluster], method: str
) -> None:
    kills = Kills(cluster(**RUN, method=method))
    kills.run.coordinator.kill()
    for death in DEATHS[method]:
        kills.live(death)
    kills.end()
