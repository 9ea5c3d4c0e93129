"""A process's CPU time, divided into the training's and the rest, against the threads' clocks."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossamer.cluster.process.timing import core_use
from gossamer.cluster.process.timing.core_use import CoreUse
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.runtime.performance.costs import Tally

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems lack the counters")


def compute(seconds: float) -> None:
    until_s = time.thread_time() + seconds
    while time.thread_time() < until_s:
        pass


def test_other_threads_are_no_training_even_after_their_end() -> None:
    with ThreadPoolExecutor(1) as merges:
        merges.submit(compute, 0.05).result()
        use = CoreUse()
        use.note_step()
        compute(0.05)
        merges.submit(compute, 0.1).result()
        use.tally()
    tally = use.tally()
    assert tally.training_cpu_s >= 0.05
    assert tally.cpu_s - tally.training_cpu_s == pytest.approx(0.1, abs=0.025)


@pytest.mark.processes
def test_a_loaders_workers_are_training_also_after_their_end() -> None:
    worker = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\ninput()"
    use = CoreUse()
    use.note_step()
    before = use.tally()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", worker], **pipes) as process:
        process.stdout.readline()
        running = use.tally()
        process.communicate(b"\n")
    for tally in running, use.tally():
        assert tally.training_cpu_s - before.training_cpu_s >= 0.25


def test_only_the_loops_waits_since_the_start_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_waits(seconds: int) -> None:
        for task in Path("/proc/self/task").iterdir():
            (tmp_path / task.name).mkdir(exist_ok=True)
            (tmp_path / task.name / "schedstat").write_text(f"1 {seconds * 10**9} 1\n")

    monkeypatch.setattr(core_use, "_THREADS", tmp_path)
    set_waits(5)
    use = CoreUse()
    set_waits(12)
    assert use.tally().core_wait_s == 0
    use.note_step()
    assert use.tally().core_wait_s == 7
    assert core_use.unhindered_clock() <= time.perf_counter() - 12


@pytest.mark.parametrize(
    ("trains_on_cpu", "cpu_s", "wait_s", "shared_s"),
    [
        (True, 50, 60, 2 * 30),  # half a core
        (True, 100, 20, 30),  # one core
        (True, 125, 0, 0),  # a spare core
        (False, 50, 60, 0),
    ],
)
def test_merges_cost_a_loop_on_cpus_the_cores_that_they_take(
    monkeypatch: pytest.MonkeyPatch,
    trains_on_cpu: bool,
    cpu_s: float,
    wait_s: float,
    shared_s: float,
) -> None:
    """In 100 s the other threads have had a fifth of the process's CPU time."""
    monkeypatch.setattr(
        core_use, "time", SimpleNamespace(**vars(time) | {"monotonic": lambda: 100})
    )
    use = CoreUse()
    use._began_s = 0
    tally = Tally(cpu_s=cpu_s, training_cpu_s=0.8 * cpu_s, core_wait_s=wait_s)
    monkeypatch.setattr(use, "tally", lambda: tally)
    progress = ProcessProgress(trains_on_cpu=trains_on_cpu, core_use=use, copies_s=3)
    assert progress.overhead_s(handling_s=30) == pytest.approx(3 + shared_s)


def test_later_load_does_not_raise_the_cost_of_earlier_merges() -> None:
    use = SimpleNamespace(crowding=iter([0, 1]).__next__)
    progress = ProcessProgress(trains_on_cpu=True, core_use=use)
    assert progress.overhead_s(handling_s=1000) == 0
    assert progress.overhead_s(handling_s=2) == 2


def test_the_costs_of_merges_on_shared_cores_add_up() -> None:
    progress = ProcessProgress(trains_on_cpu=True, core_use=SimpleNamespace(crowding=lambda: 2))
    assert [progress.overhead_s(handling_s=3) for _ in range(3)] == [6, 12, 18]
