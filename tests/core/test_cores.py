"""Threads for a round's arithmetic under torchrun."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from gossamer.core.process.cores import on_threads, share_of_cores, timing_parts, use_share_of_cores
from gossamer.core.process.heartbeat import beat, listening


@pytest.fixture
def torchrun(monkeypatch: pytest.MonkeyPatch) -> None:
    """Be one of four processes on 24 logical cores."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(24), raising=False)
    monkeypatch.setattr("gossamer.core.process.cgroups._groups", lambda _: [])
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


@pytest.mark.usefixtures("torchrun")
def test_only_the_thread_that_asks_gets_more() -> None:
    with ThreadPoolExecutor(1) as asking, ThreadPoolExecutor(1) as later:
        asking.submit(use_share_of_cores).result()
        assert later.submit(torch.get_num_threads).result() == 1
        assert asking.submit(torch.get_num_threads).result() == 3
    assert torch.get_num_threads() == 1


@pytest.mark.usefixtures("torchrun")
@pytest.mark.parametrize(
    ("name", "value"),
    [("OMP_NUM_THREADS", "2"), ("LOCAL_WORLD_SIZE", "1"), ("TORCHELASTIC_RUN_ID", None)],
)
def test_a_limit_that_is_not_torchruns_is_kept(
    name: str, value: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    if value is None:
        monkeypatch.delenv(name)
    else:
        monkeypatch.setenv(name, value)
    assert share_of_cores() == 1


def test_parts_run_side_by_side_with_one_thread_each_and_are_heard() -> None:
    meeting, beats = threading.Barrier(3), []

    def work(part: int) -> tuple[int, int, bool]:
        meeting.wait(60)
        beat()
        return part, torch.get_num_threads(), torch.is_inference_mode_enabled()

    torch.set_num_threads(3)
    with listening(lambda: beats.append(1)), torch.inference_mode():
        assert on_threads(work, range(3)) == [(part, 1, True) for part in range(3)]
    assert len(beats) == 3
    with ThreadPoolExecutor(1) as later:
        assert later.submit(torch.get_num_threads).result() == 3


def test_an_error_is_raised_only_when_no_part_still_works() -> None:
    ended = []

    def work(part: int) -> None:
        if part == 0:
            raise ValueError("first")
        time.sleep(0.05)
        ended.append(part)

    with pytest.raises(ValueError, match="first"):
        on_threads(work, range(2))
    assert ended == [1]


def test_the_slowest_part_of_each_call_counts_as_the_callers_time() -> None:
    spent = threading.local()

    def clock() -> float:
        return getattr(spent, "seconds", 0)

    def work(seconds: int) -> None:
        spent.seconds = clock() + seconds

    with timing_parts(clock) as timer:
        on_threads(work, [3, 5, 4])
        on_threads(work, [2, 1])
    on_threads(work, [9, 9])
    assert timer.seconds == 7
