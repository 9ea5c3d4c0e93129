"""Calls of `Context.compute` are no part of a tape: a replay may make more of them, or fewer."""

import asyncio
from pathlib import Path

import pytest
import torch
from threaded import (
    CASES,
    COMPUTE,
    Case,
    cut_into_segments,
    run_threaded,
    with_empty_calls,
    without_call,
)

from gossamer.cluster.record.tape import TAPE, Tape
from gossamer.comm.tasks import uninterrupted
from gossamer.lab.replay.conductor import Replay
from gossamer.lab.replay.tapes import read_tapes
from gossamer.runtime.context import WorkerContext
from gossamer.sim.clock import VirtualLoop

TODAYS = CASES | {"decoupled-overlapped": Case("decoupled_diloco", {"fragments": 2})}


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize("name", TODAYS)
def test_a_replay_holds_when_calls_are_added_or_removed(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cut_into_segments(monkeypatch)
    job = TODAYS[name].job()
    monkeypatch.setattr(WorkerContext, "compute", with_empty_calls(1))
    parameters = run_threaded(job, tmp_path)
    assert not any("compute" in path.read_text() for path in tmp_path.glob(f"*/{TAPE}"))
    # A letter's reply that is polled for without a wait needs one call in which to arrive.
    for compute in (with_empty_calls(2), COMPUTE if job.method.num_syncers else without_call):
        monkeypatch.setattr(WorkerContext, "compute", compute)
        outcomes = Replay(read_tapes(tmp_path), job).run()
        assert all(outcome.differs_at is None for outcome in outcomes)
        finished = [outcome for outcome in outcomes if outcome.has_finished]
        assert len(finished) >= job.training.workers - 1
        assert all(torch.equal(own.vectors[0], parameters[own.worker]) for own in finished)


@pytest.mark.parametrize(
    ("is_replayable", "is_cancelled", "expected"),
    [
        (True, False, [("computed", 5), ("trained", 5)]),
        (True, True, [("computed", 5), ("trained", 5)]),
        (False, False, [("trained", 1), ("computed", 5)]),
    ],
)
def test_events_wait_for_a_computation_only_if_there_can_be_a_replay(
    is_replayable: bool, is_cancelled: bool, expected: list[tuple[str, int]], tmp_path: Path
) -> None:
    ends: list[tuple[str, int]] = []

    async def main() -> None:
        tape = Tape(tmp_path / TAPE, {}, is_replayable=is_replayable)

        async def compute() -> None:
            try:
                await tape.compute(uninterrupted(asyncio.create_task(asyncio.sleep(5))))
            finally:
                ends.append(("computed", round(tape.now())))

        computing = asyncio.create_task(compute())
        await asyncio.sleep(0)
        if is_cancelled:
            computing.cancel()
        await tape.record_work(("train",), asyncio.sleep(1))
        ends.append(("trained", round(tape.now())))
        await asyncio.wait([computing])
        assert computing.cancelled() == is_cancelled

    loop = VirtualLoop()  # type: ignore[abstract]
    loop.run_until_complete(main())
    loop.close()
    assert ends == expected
