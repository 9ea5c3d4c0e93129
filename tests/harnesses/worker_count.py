"""The number of pytest's workers that suits this machine."""

import os

from gossamer.core.process.cgroups import usable_cores
from gossamer.runtime.memory import free_host_bytes

WAITING_WORKERS = 2  # beyond one for each core, as many tests wait for their processes
WORKER_BYTES = 2 * 2**30  # with the processes that its tests start
WORKERS_MAX = 16  # each imports all tests, and no run is shorter than its longest file


def worker_count() -> int:
    """Return enough workers to keep the usable cores busy, as far as the memory allows."""
    memory = free_host_bytes()
    if memory is None:  # macOS tells only the total
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return max(1, min(usable_cores() + WAITING_WORKERS, memory // WORKER_BYTES, WORKERS_MAX))
