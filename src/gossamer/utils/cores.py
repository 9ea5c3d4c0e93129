"""More threads for the arithmetic of a round than torchrun leaves to a process.

torchrun sets `OMP_NUM_THREADS=1` where it starts several processes on a machine. The other cores
would then be idle in the pause at a round's end. The user's own threads keep that setting.
"""

from __future__ import annotations

import os
import threading

import torch

from gossamer.utils.cgroups import usable_cores

THREADS_MAX = 8  # memory is no faster with more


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
    usual = torch.get_num_threads()
    if (wanted := count or share_of_cores()) <= usual:
        return
    torch.set_num_threads(wanted)
    # That has set the number for threads that start later too. This sets only theirs back.
    other = threading.Thread(target=torch.set_num_threads, args=(usual,))
    other.start()
    other.join()
