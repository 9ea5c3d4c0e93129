"""Gossamer's own work is progress for as long as it advances, and is named when it hangs."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.checkpoints import tensor_file
from gossamer.cluster.coordinator.clock import Clock
from gossamer.cluster.model.writing import save_model
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.core.files import checkpoint_folders
from gossamer.core.process import heartbeat
from gossamer.core.tensors import values
from gossamer.program.ranks.site import Site
from gossamer.runtime.membership.protocol import Report
from gossamer.runtime.membership.spec import RunSpec
from gossamer.runtime.membership.state_machine import Membership
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.polling import wait_until

NUM_TENSORS = 6
# A worker warns by its own clock, which the tests do not hold.


@pytest.fixture(autouse=True)
def all_work_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.cluster.process.trainer.MOMENT_S", 0.0, raising=False)


class TwoWorkers:
    """A run with a deadline of 20 s, in which the test moves the coordinator's clock."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder, self._ahead_s = folder, 0.0
        self._reports = [0, 0]
        self._slow: Any = None  # worker 1's process, once it has made a step
        self._slow_thread = 0
        self._members: Any = None
        self._held_s: float | None = None  # the clock's reading while real time does not count
        report = Membership.report

        def noted(members: Membership, request: Report, now_s: float) -> None:
            self._members = members
            self._reports[request.worker] += 1
            report(members, request, now_s)

        monkeypatch.setattr(Membership, "report", noted)
        monkeypatch.setattr(Clock, "now", lambda _: self._now_s())
        monkeypatch.setattr(RunSpec, "report_every_s", 0.02)

    @property
    def losses(self) -> list[Any]:
        return [] if self._members is None else self._members.losses

    def _now_s(self) -> float:
        return self._held_s or time.monotonic() + self._ahead_s

    def is_slow_worker(self) -> bool:
        """Return whether this is a thread of worker 1 that touches its model or its disk."""
        threads = [] if self._slow is None else [t.ident for t in self._slow._thread._threads]
        return threading.get_ident() in (self._slow_thread, *threads)

    def is_other_running(self) -> bool:
        return self._members.seats[0].phase == "running"

    def pass_time(self, seconds: float) -> None:
        """Let this much time pass, however long the workers take to report before and after."""
        self._held_s = self._now_s()
        self._await_reports()
        self._held_s += seconds
        self._await_reports()
        self._ahead_s, self._held_s = self._held_s - time.monotonic(), None

    def _await_reports(self) -> None:
        due = [count + 2 for count in self._reports]
        wait_until(lambda: self.losses or self._reports[1] >= due[1])
        wait_until(lambda: self.losses or self._reports[0] >= due[0] or not self.is_other_running())

    def run(self) -> list[int]:
        method = gm.DiLoCo(inner_steps=1)

        def work(worker: int) -> int:
            model = nn.Sequential(*[nn.Linear(2, 2, bias=False) for _ in range(NUM_TENSORS)])
            with gm.join(
                address, method=method, model=model.bfloat16(), worker=worker, folder=self._folder
            ) as run:
                if worker == 1:
                    self._slow, self._slow_thread = run._process, threading.get_ident()
                while run.step():
                    pass
            return int(run.summary["rounds_completed"])

        with (
            coordinator(self._folder, method, workers=2, rounds=2, linger_s=PATIENCE_S) as address,
            ThreadPoolExecutor(2) as threads,
        ):
            return list(threads.map(work, range(2)))


@pytest.mark.extended
@pytest.mark.parametrize("slow", ["read", "write", "save"])
def test_work_that_advances_may_outlast_the_patience(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: str
) -> None:
    """Each of six pieces of a copy from the model, to it, or to the disk takes 6 s."""
    monkeypatch.setattr("gossamer.runtime.membership.records.OWN_WORK_PATIENCE_S", 20.0)
    workers, slowed = TwoWorkers(tmp_path, monkeypatch), list[None]()
    owner, name = (values, "raw_bytes") if slow == "save" else (Site, slow)
    original = getattr(owner, name)

    def piece(*args: Any) -> Any:
        if workers.is_slow_worker() and len(slowed) < NUM_TENSORS:
            workers.pass_time(6.0)
            slowed.append(None)
            assert not workers.losses
        return original(*args)

    monkeypatch.setattr(owner, name, piece)
    assert workers.run() == [2, 2]
    assert len(slowed) == NUM_TENSORS and not workers.losses


@pytest.mark.extended
def test_a_disk_that_hangs_is_waited_for_and_then_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.runtime.membership.records.OWN_WORK_PATIENCE_S", 60.0)
    workers, raw_bytes = TwoWorkers(tmp_path, monkeypatch), values.raw_bytes

    def hanging(tensor: Tensor) -> Tensor:
        if workers.is_slow_worker() and not workers.losses:
            for _ in range(7):
                workers.pass_time(6.0)
            assert not workers.losses  # after two deadlines
            for _ in range(4):
                workers.pass_time(6.0)
            wait_until(lambda: workers.losses and not workers.is_other_running())
        return raw_bytes(tensor)

    monkeypatch.setattr(values, "raw_bytes", hanging)
    assert workers.run() == [2, 2]  # the late worker gets the final model
    (loss,) = workers.losses
    assert loss.worker == 1
    assert loss.reason.startswith("no progress for 60 s in saving a checkpoint")


def test_work_in_the_background_hides_no_hang() -> None:
    progress = ProcessProgress()

    def counted(**options: bool) -> bool:
        def copy() -> None:
            with progress.working("copying", **options):
                torch.ones(1).clone()

        before = progress.counter
        with ThreadPoolExecutor(1) as thread:
            thread.submit(copy).result()
        return progress.counter > before

    assert counted()
    with progress.during("trainings"):
        assert not counted() and counted(is_awaited=True)
    with progress.during("waits"):
        assert progress.is_waiting
        with progress.working("saving"):
            assert not counted() and counted(is_awaited=True)
            assert not progress.is_waiting  # which would be excused for ever
            stalled = progress.stalled(-1.0)
            assert stalled is not None and stalled.reason == "saving"
            assert progress.stalled(PATIENCE_S) is None


def test_one_long_tensor_is_written_and_checked_with_many_heartbeats(tmp_path: Path) -> None:
    progress, tensor = ProcessProgress(), torch.zeros(24 << 20, dtype=torch.uint8)

    def beats(work: Callable[..., object], *args: object) -> int:
        before = progress.counter
        progress.run("saving", work, *args)
        return progress.counter - before

    short = beats(tensor_file.write_tensors, tmp_path / "a", {"a": tensor[:8]})
    assert beats(tensor_file.write_tensors, tmp_path / "a", {"a": tensor}) >= short + 5
    assert beats(checkpoint_folders.seal, tmp_path, {}) >= 24


def test_a_model_that_saves_itself_advances_while_its_files_grow(tmp_path: Path) -> None:
    heard = threading.Event()

    class Saving(nn.Module):
        def save_pretrained(self, folder: str, state_dict: object) -> None:
            with (Path(folder) / "weights").open("wb", buffering=0) as file:
                for _ in range(2):
                    heard.clear()
                    file.write(b"0")
                    assert heard.wait(PATIENCE_S)

    with heartbeat.listening(heard.set):
        save_model(tmp_path / "model", Saving(), {})
    assert (tmp_path / "model" / "weights").read_bytes() == b"00"
