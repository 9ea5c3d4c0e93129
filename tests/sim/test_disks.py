"""Simulated disks charge the time and the bytes of checkpoints, restarts and the final model."""

from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import gossamer as gm
from gossamer.runtime.progress import Progress
from gossamer.sim.clock import VirtualLoop, to_ns
from gossamer.sim.disks import (
    CHECKPOINT_BYTES,
    LOG_BYTES,
    MODEL_BYTES,
    READ_BYTES,
    DiskClock,
    SaveRounds,
)
from gossamer.sim.faults.settings import CrashAt
from gossamer.sim.simulate import SimulationResult, simulate
from harnesses.decoupled_runs import QUIET, total
from harnesses.stops import assert_same, interrupted
from harnesses.toy_tasks import TinyMLP

GB = 1e9
WEIGHTS_GB = 4  # of a billion parameters
CHECKPOINT_GB = 12  # of Local SGD: the weights and AdamW's two moments
ROUND_S = 100


def local_sgd(*crashes: CrashAt, disk: str = "1GB/s", **more: Any) -> SimulationResult:
    """Run two workers for four rounds, on links that take no time."""
    given = {
        "method": gm.build_method("local_sgd", {"inner_steps": 4}),
        "timing": gm.Timing(step_time=ROUND_S / 4, parameters=10**9, disk_rate=disk),
        "network": gm.Network(bandwidth="8Tbit/s"),
        "faults": gm.Faults(crashes=crashes),
    }
    return simulate(task=TinyMLP(16, 16, 8), workers=2, rounds=4, measure=QUIET, **given | more)


def outage(start_s: float) -> list[CrashAt]:
    return [CrashAt(worker=worker, start=start_s, return_after=10) for worker in range(2)]


def resumed_rounds(result: SimulationResult) -> set[int]:
    return {event["round"] for event in result.history if event["kind"] == "resumed"}


def test_a_resume_waits_for_the_reading_of_its_checkpoint() -> None:
    fast, slow = (
        local_sgd(*outage(290), disk=disk, checkpoint_every=1) for disk in ("1GB/s", "200MB/s")
    )
    assert resumed_rounds(fast) == resumed_rounds(slow) == {2}
    assert total(slow, READ_BYTES) == pytest.approx(2 * CHECKPOINT_GB * GB, rel=0.01)
    added_s = slow.summary["time_s"] - fast.summary["time_s"]
    assert added_s == pytest.approx(CHECKPOINT_GB * (5 - 1), rel=0.01)


@pytest.mark.parametrize(("crash_s", "expected"), [(211, 1), (213, 2)])
def test_a_checkpoint_counts_only_once_it_is_written(crash_s: float, expected: int) -> None:
    assert resumed_rounds(local_sgd(*outage(crash_s), checkpoint_every=1)) == {expected}


def test_training_waits_if_the_last_checkpoint_is_still_being_written() -> None:
    """Each takes 150 s, so those of rounds 2 to 4 begin at 250, 400 and 550 s."""
    late = CrashAt(worker=0, start=1e6, return_after=1)
    result = local_sgd(late, disk="80MB/s", checkpoint_every=1)
    assert result.summary["time_s"] == pytest.approx(550, rel=0.01)
    assert total(result, CHECKPOINT_BYTES) == pytest.approx(2 * 4 * CHECKPOINT_GB * GB, rel=0.01)
    assert not result.summary["lost"]


def test_a_large_model_is_saved_by_cost_unless_an_interval_is_given() -> None:
    assert resumed_rounds(local_sgd(*outage(390))) == {1}
    # 16 GB take 64 s, which is 2 % of 32 rounds.
    assert SaveRounds.by_cost(4 * GB, rate=0.25 * GB, round_s=100) == (32, 1)
    assert not SaveRounds.by_cost(1e6, rate=0.25 * GB, round_s=100).every
    assert [SaveRounds(32, 1).newest(done) for done in (0, 1, 32, 33)] == [0, 1, 1, 33]


def test_a_program_waits_for_its_model_but_not_for_a_checkpoint() -> None:
    late = CrashAt(worker=0, start=1e6, return_after=1)
    result = local_sgd(late, disk="10MB/s", as_programs=True)  # that of round 1 takes 1,200 s
    assert result.summary["time_s"] == pytest.approx(4 * ROUND_S + WEIGHTS_GB / 0.01, rel=0.01)
    assert total(result, MODEL_BYTES) == pytest.approx(2 * WEIGHTS_GB * GB)


def test_a_worker_and_its_syncer_take_turns_on_their_one_disk() -> None:
    with closing(VirtualLoop()) as loop:
        worker, syncer = (DiskClock(loop, GB, size_scale=1, progress=Progress) for _ in range(2))
        worker.beside.append(syncer)
        syncer.beside.append(worker)
        worker.start(CHECKPOINT_BYTES, 16 * GB)
        syncer.start(CHECKPOINT_BYTES, 8 * GB)
        assert (worker.until_ns, syncer.until_ns) == (to_ns(16), to_ns(16 + 8))
        assert syncer.request(READ_BYTES, 4 * GB) == to_ns(4)  # which goes ahead of both
        assert (worker.until_ns, syncer.until_ns) == (to_ns(4 + 16), to_ns(4 + 16 + 8))


def default(*crashes: CrashAt, disk: str, **more: Any) -> Any:
    """Run three sites with a syncer each; a worker's checkpoint has 16 GB."""
    settings = {"fragments": 3, "syncers": 3, "syncers_at": "sites"}
    return simulate(
        method=gm.build_method("recommended", settings),
        task=TinyMLP(16, 16, 8),
        workers=3,
        rounds=8,
        timing=gm.Timing(step_time=2.0, parameters=10**9, ranks=8, disk_rate=disk),
        network=gm.Network(bandwidth="1Gbit/s"),
        faults=gm.Faults(crashes=crashes),
        measure=QUIET,
        **more,
    )


def back_s(result: SimulationResult) -> float:
    (joined,) = (event for event in result.history if event["kind"] == "joined")
    return float(joined["time_s"])


@pytest.mark.extended
def test_a_site_returns_when_its_one_disk_has_read_the_moments_and_the_syncers_share() -> None:
    reboot = [CrashAt(worker=peer, start=250, return_after=10) for peer in (2, 5)]
    result = default(*reboot, disk="200MB/s")
    least_s = (8 + 8 / 3) / 0.2
    fetching_s = 2 * WEIGHTS_GB / 0.125  # this disk is too slow for a log; updates share the link
    assert 260 + least_s <= back_s(result) <= 260 + least_s + fetching_s
    assert total(result, LOG_BYTES) / 3 / result.summary["time_s"] < 0.1 * 0.2 * GB


@pytest.mark.extended
def test_a_simulation_resumes_with_its_unfinished_checkpoints(tmp_path: Path) -> None:
    """They begin after round 2, at about 120 s, and are still being written at the crash."""
    reboot = [CrashAt(worker=peer, start=190, return_after=10) for peer in (2, 5)]
    run = partial(default, *reboot, disk="200MB/s", checkpoint_every=2)
    interrupted(run, tmp_path, after=2)
    assert_same(run(resume=tmp_path), run())
