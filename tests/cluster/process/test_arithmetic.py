"""Arithmetic beside the network's loop, and memory that goes back when messages are taken."""

from __future__ import annotations

import asyncio
import io
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gossamer.cluster.process.base import Process
from gossamer.cluster.process.trainer import ProcessProgress, print_stacks
from gossamer.utils.host_memory import returned_memory

PATIENCE_S = 60.0


def test_the_loop_goes_on_and_nothing_is_written_after_the_caller_has_ended() -> None:
    begun, may_end, ended = threading.Event(), threading.Event(), threading.Event()

    def work() -> None:
        begun.set()
        assert may_end.wait(PATIENCE_S)
        ended.set()

    async def scenario(process: Any) -> None:
        caller = asyncio.create_task(Process._compute_in_thread(process, work))
        await asyncio.to_thread(begun.wait, PATIENCE_S)
        for _ in range(3):  # also where it is cancelled again while it waits
            caller.cancel()
            await asyncio.sleep(0)
        assert not caller.done() and not ended.is_set()
        may_end.set()
        with pytest.raises(asyncio.CancelledError):
            await caller
        assert ended.is_set()
        assert await Process._compute_in_thread(process, lambda: 7) == 7
        with pytest.raises(ZeroDivisionError):
            await Process._compute_in_thread(process, lambda: 1 // 0)

    with ThreadPoolExecutor(1) as thread:
        asyncio.run(scenario(SimpleNamespace(_arithmetic=thread, progress=ProcessProgress())))


def test_a_worker_whose_step_hangs_says_where(capfd: pytest.CaptureFixture[str]) -> None:
    ended = threading.Event()

    def step_that_hangs() -> None:
        ended.wait(PATIENCE_S)

    with ThreadPoolExecutor(1) as thread:
        process: Any = SimpleNamespace(
            _thread=thread, job=SimpleNamespace(deadline_s=0.01), _events=lambda *_: ended.set()
        )
        thread.submit(step_that_hangs)
        asyncio.run(Process._idle(process))
    assert "in step_that_hangs" in capfd.readouterr().err


@pytest.mark.parametrize("stderr", [None, object(), io.StringIO()])
def test_a_hanging_step_ends_no_process_whose_stderr_is_no_file(
    monkeypatch: pytest.MonkeyPatch, stderr: object
) -> None:
    monkeypatch.setattr("sys.stderr", stderr)
    print_stacks()


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_memory_of_a_message_goes_back_whatever_lies_behind_it() -> None:
    def resident_bytes() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * 4096

    before, size = resident_bytes(), 8 << 20
    blocks = [returned_memory(size).fill_(1) for _ in range(16)]
    assert resident_bytes() - before > 15 * size
    view = blocks[3].view(blocks[3].dtype)
    del blocks
    assert int(view.sum()) == size
    assert resident_bytes() - before < 3 * size
    assert returned_memory(100).shape == (100,)
