"""A process's use of its machine's cores, and its training loop's waits for one.

On a host with few cores, merges slow the steps down. The program alone would not have them.
Only Linux counts a thread's waits; elsewhere they are 0.
"""

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

from gossamer.runtime.performance.costs import Tally

_THREADS = Path("/proc/self/task")
_CPU_FIELDS = slice(11, 15)  # of `stat`, after the name: the process's and its ended children's


def core_wait_s(thread_id: int) -> float:
    """Return for how long a thread has been ready to run, without a core or beyond its quota."""
    try:
        _, wait_ns, _ = (_THREADS / str(thread_id) / "schedstat").read_bytes().split()
    except OSError:
        return 0.0
    return int(wait_ns) / 1e9


def unhindered_clock() -> float:
    """Return the seconds of a clock that stands still while this thread waits for a core."""
    thread_id = threading.get_native_id()
    while True:
        waited_s = core_wait_s(thread_id)
        now_s = time.perf_counter()
        if core_wait_s(thread_id) == waited_s:  # or else the time may lack a wait that is counted
            return now_s - waited_s


def _python_threads() -> list[int]:
    """Return the ids of the threads that Python has started; none without Linux's counters."""
    if not _THREADS.is_dir():
        return []
    # A dummy stands for a thread of PyTorch's, as for a backward pass, that has called Python.
    started = (each for each in threading.enumerate() if type(each).__name__ != "_DummyThread")
    return [thread.native_id for thread in started if thread.native_id]


def _cpu_s_by_thread() -> dict[int, float]:
    seconds = {}
    for thread_id in _python_threads():
        # Linux's id of a thread's CPU clock. `pthread_getcpuclockid` crashes if that has ended.
        clock = ~thread_id << 3 | 6
        with suppress(OSError):
            seconds[thread_id] = time.clock_gettime(clock)
    return seconds


def _ended_children_cpu_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _children_cpu_s(task: Path) -> float:
    """Return the CPU time of a thread's running child processes, with their own children."""
    seconds = 0.0
    with suppress(OSError):  # one has just ended
        for child in (task / "children").read_text().split():
            fields = Path("/proc", child, "stat").read_bytes().rpartition(b")")[2].split()
            seconds += sum(map(int, fields[_CPU_FIELDS])) / os.sysconf("SC_CLK_TCK")
            seconds += _children_cpu_s(Path("/proc", child, "task", child))
    return seconds


class CoreUse:
    """Counts from its creation on.

    The training's CPU time is that of its loop's thread, of that thread's child processes, such as
    a loader's workers, and of all threads that Python has not started, such as OpenMP's. The other
    threads are taken to be Gossamer's.
    """

    def __init__(self) -> None:
        self._began_s = time.monotonic()
        self._first_process_s = time.process_time()
        self._first_children_s = _ended_children_cpu_s()
        self._children_s = 0.0
        self._first_cpu_s = _cpu_s_by_thread()
        self._cpu_s: dict[int, float] = {}  # also of threads that have ended
        self._first_waits_s = {thread: core_wait_s(thread) for thread in self._first_cpu_s}
        self._waits_s: dict[int, float] = {}  # of each thread that has taken steps

    def note_step(self) -> None:
        """Note that the calling thread trains."""
        self._waits_s.setdefault(threading.get_native_id(), 0.0)

    def tally(self) -> Tally:
        """Return the sums so far."""
        self._cpu_s |= _cpu_s_by_thread()
        process_s = time.process_time() - self._first_process_s
        loops = list(self._waits_s)
        for thread in loops:
            waited_s = core_wait_s(thread) - self._first_waits_s.get(thread, 0.0)
            self._waits_s[thread] = max(self._waits_s[thread], waited_s)
        background_s = sum(
            seconds - self._first_cpu_s.get(thread, 0.0)
            for thread, seconds in self._cpu_s.items()
            if thread not in loops
        )
        training_s = max(0.0, process_s - background_s) if loops else 0.0
        ended_s = _ended_children_cpu_s() - self._first_children_s
        running_s = sum(_children_cpu_s(_THREADS / str(thread)) for thread in loops)
        self._children_s = max(self._children_s, ended_s + running_s)  # one may end between these
        return Tally(
            cpu_s=process_s + self._children_s,
            training_cpu_s=training_s + self._children_s,
            core_wait_s=sum(self._waits_s[thread] for thread in loops),
        )

    def crowding(self) -> float:
        """Return the seconds that the training has lost for each CPU second of the other threads.

        That is 0 with a spare core, 1 on a single core, and 2 on half of one.
        """
        tally = self.tally()
        crowded_s = tally.crowded_s(time.monotonic() - self._began_s, tally.cpu_s)
        return crowded_s and crowded_s / (tally.cpu_s - tally.training_cpu_s)
