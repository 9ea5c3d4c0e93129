"""A process's use of its machine's cores, and its training loop's waits for one.

On a host with few cores, merges slow the steps down. The program alone would not have them.
Only Linux counts a thread's waits; elsewhere they are 0.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path

from gossamer.measure.costs import Tally

_THREADS = Path("/proc/self/task")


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


class CoreUse:
    """Counts from its creation on.

    The training's CPU time is that of its loop's thread and of all threads that Python has not
    started, such as OpenMP's. The other threads are taken to be Gossamer's.
    """

    def __init__(self) -> None:
        self._began_s = time.monotonic()
        self._first_process_s = time.process_time()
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
        return Tally(
            cpu_s=process_s,
            training_cpu_s=training_s,
            core_wait_s=sum(self._waits_s[thread] for thread in loops),
        )

    def crowding(self) -> float:
        """Return the seconds that the training has lost for each CPU second of the other threads.

        That is 0 with a spare core, 1 on a single core, and 2 on half of one.
        """
        tally = self.tally()
        crowded_s = tally.crowded_s(time.monotonic() - self._began_s, tally.cpu_s)
        return crowded_s and crowded_s / (tally.cpu_s - tally.training_cpu_s)
