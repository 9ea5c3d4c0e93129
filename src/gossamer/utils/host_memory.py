"""Large blocks of host memory: quick to touch, and returned to the system when no longer used.

The C library keeps freed blocks of up to 32 MiB for later, in pools for several threads. Training,
messages and checkpoints free blocks of that size in turn and in different threads, so that a worker
came to hold half as much again as its tensors need.
"""

from __future__ import annotations

import ctypes
import mmap
import platform
from contextlib import suppress

import torch
from torch import Tensor

_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8  # <malloc.h>

_LARGE_BYTES = 1 << 20  # smaller ones would make steps slower: a fresh page costs time as well
_SPARE_BYTES = 16 << 20
HUGE_PAGE_BYTES = 2 << 20
_POOLS = 2


def return_freed_memory() -> bool:
    """Make glibc return freed blocks of 1 MiB and more; only for Gossamer's own processes.

    To be called before threads are started. Does nothing with other C libraries than glibc. Returns
    whether it was done.
    """
    if platform.libc_ver()[0] != "glibc":
        return False
    mallopt = ctypes.CDLL(None).mallopt
    wanted = (
        (_MMAP_THRESHOLD, _LARGE_BYTES),
        (_TRIM_THRESHOLD, _SPARE_BYTES),
        (_ARENA_MAX, _POOLS),
    )
    return all(mallopt(option, value) == 1 for option, value in wanted)


def return_unused_memory() -> None:
    """Make glibc return all freed memory to the system now, before a large allocation."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)


def returned_memory(num_bytes: int) -> Tensor:
    """Return memory [num_bytes], uint8, that goes back to the system as soon as it is freed.

    In a user's program the C library keeps its settings, and would retain much of the memory of
    messages. Raises `OSError` or `RuntimeError` where there is none.
    """
    if num_bytes < _LARGE_BYTES or not hasattr(mmap, "MAP_PRIVATE"):
        return torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
    # Touching small pages takes as long as three copies. Huge ones begin at multiples of their
    # size, and what is mapped around them takes no memory.
    mapped = num_bytes + 2 * HUGE_PAGE_BYTES
    block = mmap.mmap(-1, mapped, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    start = -ctypes.addressof(ctypes.c_char.from_buffer(block)) % HUGE_PAGE_BYTES
    if hasattr(mmap, "MADV_HUGEPAGE"):
        length = round(num_bytes / HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
        with suppress(OSError):  # a kernel that has none
            block.madvise(mmap.MADV_HUGEPAGE, start, length)
    return torch.frombuffer(block, dtype=torch.uint8, offset=start, count=num_bytes)
