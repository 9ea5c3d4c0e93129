"""Runs of real processes, one of which is killed and comes back, done again from their tapes."""

from collections.abc import Callable
from typing import Any

import pytest

from gossamer.lab.replay.conductor import Replay
from gossamer.lab.replay.tapes import read_tapes
from harnesses.processes import Cluster
from harnesses.tiers import scheduled


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "hyperparameters"),
    [
        ("diloco", {}),
        ("decoupled_diloco", {"fragments": 2, "syncers": 2, "codec_down": "int8"}),
        *scheduled(("decoupled_diloco", {"fragments": 2, "due_steps": 1})),
    ],
)
def test_a_real_run_has_the_same_bits_again(
    cluster: Callable[..., Cluster], method: str, hyperparameters: dict[str, Any]
) -> None:
    run = cluster(
        method=method, hyperparameters={"inner_steps": 4, **hyperparameters}, workers=2, rounds=20,
        hidden=100, step_time_s=0.01, saves=True,
    )  # fmt: skip
    run.start_all({worker: [("training", 6)] for worker in range(2)})  # or it might come too late
    run.workers[0].wait("boundary", round=3)
    run.workers[1].kill()
    run.start(1)
    run.coordinator.wait("entry", worker=1, start="donor")
    for process in run.others(1):
        process.go()
    run.workers[1].wait("boundary")
    ends = run.finish()
    has_loan = any(part.about.get("loan") for part in read_tapes(run.folder))
    assert has_loan == (method == "decoupled_diloco" and "due_steps" not in hyperparameters)
    for outcome in Replay(read_tapes(run.folder), run.job).run():
        assert outcome.has_finished
        assert outcome.differs_at is None
        here = bytes(outcome.vectors[0].numpy().tobytes()).hex()
        assert here == ends[outcome.worker]["parameters"]
