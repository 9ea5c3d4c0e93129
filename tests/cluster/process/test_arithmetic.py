"""Arithmetic beside the network's loop, and memory that goes back when messages are taken."""

import asyncio
import gc
import io
import sys
import threading
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest
from torch import Tensor

from gossamer.cluster.job import Job
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process import base
from gossamer.cluster.process.trainer import print_stacks
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.comm.context import Context, MethodState
from gossamer.core.tensors.host_memory import return_unused_memory, returned_memory
from gossamer.methods import LocalSGD
from gossamer.runtime.membership.spec import SharedSettings
from gossamer.training.settings import Training
from harnesses.coordinators import running
from harnesses.processes import SHORT_DEADLINE_S
from harnesses.toy_tasks import TinyMLP

PATIENCE_S = 60.0


def coordinator_of(job: Job, folder: Path) -> AbstractAsyncContextManager[tuple[Any, str]]:
    return running(
        folder,
        workers=job.training.workers,
        rounds=job.training.rounds,
        deadline=job.settings.deadline_s,
        configuration=job.configuration,
    )


async def test_the_loop_goes_on_and_nothing_is_written_after_the_caller_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "LONG_VECTOR", 0)
    begun = threading.Event()
    may_end = threading.Event()
    ended = threading.Event()

    def work() -> None:
        begun.set()
        assert may_end.wait(PATIENCE_S)
        ended.set()

    class Computing(LocalSGD):
        async def run(self, ctx: Context, state: MethodState) -> None:
            caller = asyncio.create_task(ctx.compute(work))
            await asyncio.to_thread(begun.wait, PATIENCE_S)
            for _ in range(3):  # even if it is cancelled again while it waits
                caller.cancel()
                await asyncio.sleep(0)
            assert not caller.done() and not ended.is_set()
            may_end.set()
            with pytest.raises(asyncio.CancelledError):
                await caller
            assert ended.is_set()
            assert await ctx.compute(lambda: 7) == 7
            with pytest.raises(ZeroDivisionError):
                await ctx.compute(lambda: 1 // 0)
            await super().run(ctx, state)

    job = Job(Computing(inner_steps=1), TinyMLP(), Training(workers=1, rounds=1))
    async with coordinator_of(job, tmp_path) as (_, address):
        await WorkerProcess(job, ProcessLink(address)).run()
    assert ended.is_set()


@pytest.mark.extended
async def test_a_worker_whose_step_hangs_says_where(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    warned = threading.Event()

    def step_that_hangs() -> None:
        warned.wait(PATIENCE_S)

    class Hanging(TinyMLP):
        def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
            if (worker, step) == (1, 1):
                step_that_hangs()
            return super().train_batch(worker, step)

    def on_event(kind: str, fields: dict[str, Any]) -> None:
        if kind == "warning" and "printed to stderr" in fields["message"]:
            warned.set()

    training = Training(workers=2, rounds=10**6)
    settings = SharedSettings(deadline_s=SHORT_DEADLINE_S)
    job = Job(LocalSGD(inner_steps=2), Hanging(), training, settings=settings, step_time_s=0.05)
    async with coordinator_of(job, tmp_path) as (_, address):
        processes = [
            WorkerProcess(job, ProcessLink(address), worker=0),
            WorkerProcess(job, ProcessLink(address), worker=1, events=on_event),
        ]
        runs = [asyncio.create_task(process.run()) for process in processes]
        assert await asyncio.to_thread(warned.wait, PATIENCE_S)
        for run in runs:
            run.cancel()
        await asyncio.wait(runs)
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

    gc.collect()  # or blocks of earlier tests might be freed meanwhile
    return_unused_memory()
    before, size = resident_bytes(), 8 << 20
    blocks = [returned_memory(size).fill_(1) for _ in range(16)]
    assert resident_bytes() - before > 15 * size
    view = blocks[3].view(blocks[3].dtype)
    del blocks
    assert int(view.min()) == 1  # `sum` would copy it to int64, in memory that glibc may keep
    assert resident_bytes() - before < 9 * size  # six are kept for the next messages
    assert int(returned_memory(size).min()) == 1  # one of these
    return_unused_memory()
    assert resident_bytes() - before < 3 * size
    assert returned_memory(100).shape == (100,)
