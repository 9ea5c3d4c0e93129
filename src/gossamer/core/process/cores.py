"""The threads that do the arithmetic of a round or a merge.

torchrun sets `OMP_NUM_THREADS=1` where it starts several processes on a machine. The other cores
would then be idle in the pause at a round's end. The user's own threads keep that setting.
"""

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from functools import cache

import torch

from gossamer.core.process.cgroups import usable_cores

THREADS_MAX = 8  # memory is no faster with more


_setting_threads = threading.Lock()


def share_of_cores() -> int:
    """Return the threads for one of torchrun's processes; 1 without torchrun, or with few cores.

    Half of the logical cores count: OpenMP's threads spin, and must not compete with each other.
    """
    processes = os.environ.get("LOCAL_WORLD_SIZE", "")
    is_limited = "TORCHELASTIC_RUN_ID" in os.environ and os.environ.get("OMP_NUM_THREADS") == "1"
    if not is_limited or not processes.isdecimal() or int(processes) < 2:
        return 1
    return max(1, min(THREADS_MAX, usable_cores() // 2 // int(processes)))


def granted_cores() -> int:
    """Return the threads for a process that trains nothing: `OMP_NUM_THREADS`, or all cores."""
    given = os.environ.get("OMP_NUM_THREADS", "")
    return int(given) if given.isdecimal() else usable_cores()


def use_share_of_cores(count: int | None = None) -> None:
    """Let PyTorch's operations in this thread, and in no other, use `count` or `share_of_cores`."""
    if (wanted := count or share_of_cores()) > torch.get_num_threads():
        _set_own_threads(wanted)


def _set_own_threads(count: int) -> None:
    with _setting_threads:
        usual = torch.get_num_threads()
        torch.set_num_threads(count)
        # That has set the number for threads that start later too. This sets only theirs back.
        other = threading.Thread(target=torch.set_num_threads, args=(usual,))
        other.start()
        other.join()


def thread_shares(count: int) -> list[slice]:
    """Divide the indices of `count` pieces of work among as many threads as PyTorch may use."""
    threads = min(torch.get_num_threads(), THREADS_MAX, count)
    return [slice(first, None, threads) for first in range(threads)]


@dataclass
class PartsTimer:
    """The time of each `on_threads`' slowest part, summed, by a clock of that part's thread."""

    clock: Callable[[], float]
    seconds: float = 0.0


_timer = ContextVar[PartsTimer | None]("timer of parts", default=None)


@contextmanager
def timing_parts(clock: Callable[[], float]) -> Iterator[PartsTimer]:
    """Time the work that this thread leaves to others within the block."""
    timer = PartsTimer(clock)
    token = _timer.set(timer)
    try:
        yield timer
    finally:
        _timer.reset(token)


def on_threads[Part, Result](work: Callable[[Part], Result], parts: Sequence[Part]) -> list[Result]:
    """Return `work(part)` for each part, computed side by side. All calls end before it raises.

    PyTorch's own threads would meet after each short operation, and leave NumPy's to one core.
    """
    if len(parts) == 1:
        return [work(parts[0])]
    is_inference = torch.is_inference_mode_enabled()
    timer = _timer.get() or PartsTimer(float)
    times_s = [0.0]

    def run(part: Part) -> Result:
        began_s = timer.clock()
        with torch.inference_mode(is_inference):
            result = work(part)
        times_s.append(timer.clock() - began_s)
        return result

    # The context carries the listener for heartbeats.
    calls = [_pool(os.getpid()).submit(copy_context().run, run, part) for part in parts]
    wait(calls)
    timer.seconds += max(times_s)
    return [call.result() for call in calls]


@cache
def _pool(process: int) -> ThreadPoolExecutor:
    """Return the threads of `on_threads`, by process id, as a fork needs its own."""
    return ThreadPoolExecutor(THREADS_MAX, "arithmetic", _set_own_threads, (1,))
