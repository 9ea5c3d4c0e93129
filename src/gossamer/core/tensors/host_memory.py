"""Large blocks of host memory: quick to touch, returned when unused, and kept out of forks.

The C library keeps freed blocks of up to 32 MiB for later, in pools for several threads. Training,
messages and checkpoints free blocks of that size in turn and in different threads, so that a worker
came to hold half as much again as its tensors need.

A data loader forks in each epoch. Its processes would keep the old copy of each page that the
worker then writes or frees, which doubles the worker's host memory. So they drop the pages of
*private* tensors, which only Gossamer's threads read, and no thread survives a fork. The addresses
stay mapped, so a child can free these tensors. Nothing that the user holds may be private.

The child drops the pages itself: `MADV_WIPEONFORK` would stay on memory that `malloc` hands out
again, and would apply to every fork.
"""

import ctypes
import mmap
import os
import platform
import sys
import weakref
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Thread, current_thread
from weakref import WeakKeyDictionary, WeakValueDictionary

import numpy as np
import torch
from torch import Tensor, UntypedStorage

_BYTES_LEAST = 16 * mmap.PAGESIZE
_loops = WeakKeyDictionary[object, Thread]()  # of each run's loop; an ended one's id is reused
_private = WeakValueDictionary[int, UntypedStorage]()
_inherited = WeakValueDictionary[int, UntypedStorage]()
_TRIM_THRESHOLD = -1  # <malloc.h>
_MMAP_THRESHOLD = -3  # <malloc.h>
_ARENA_MAX = -8  # <malloc.h>

_LARGE_BYTES = 1 << 20  # smaller ones would make steps slower: a fresh page costs time as well
_SPARE_BYTES = 16 << 20
HUGE_PAGE_BYTES = 2 << 20
_POOLS = 2
_SLACK = 1.125  # a model's fragments differ by a tenth at most
_KEPT_BYTES = 96 << 20  # of all spare blocks
_spare = deque[memoryview](maxlen=6)  # freed blocks; the garbage collector adds them, in any thread
_pools: dict[object, dict[int, deque[memoryview]]] = {}  # of `keep_blocks`, by owner and size


def note_loop(run: object) -> None:
    """Note that this thread has a run's training loop."""
    _loops[run] = current_thread()


def forget_loop(run: object) -> None:
    """Note that a run has ended; after the last one nothing is private."""
    _loops.pop(run, None)
    if not _loops:
        _private.clear()


def has_loop() -> bool:
    """Return whether a user's loop is under way in this process."""
    return bool(_loops)


def private(tensor: Tensor, *, surely: bool = False) -> Tensor:
    """Make a tensor's whole storage private if a user's loop is under way, and return the tensor.

    Args:
        surely: also after `inherited`, and in the loop's thread, where shared code may work for the
            user's program, as in `gm.simulate`.
    """
    if _loops and type(tensor) is Tensor and tensor.is_cpu and tensor.layout is torch.strided:
        storage = tensor.untyped_storage()
        is_own = surely or not (_is_in_loop() or id(storage) in _inherited)
        if is_own and storage.nbytes() >= _BYTES_LEAST:
            _private[id(storage)] = storage
    return tensor


def inherited(tensor: Tensor) -> Tensor:
    """Rule out `private` for a tensor that passes to the user's program, and return it."""
    storage = tensor.untyped_storage()
    _inherited[id(storage)] = _private.pop(id(storage), storage)
    return tensor


def _is_in_loop() -> bool:
    runs = (reference() for reference in _loops.keyrefs())  # a copy: other threads may add one
    return any(run is not None and _loops.get(run) is current_thread() for run in runs)


def drop_pages(address: int, num_bytes: int) -> None:
    """Return the whole pages of some memory to Linux; they read as zeros afterwards."""
    if sys.platform == "linux":
        skipped = -address % mmap.PAGESIZE  # the pages at its ends hold other data too
        size = max(0, num_bytes - skipped) // mmap.PAGESIZE * mmap.PAGESIZE
        _madvise(ctypes.c_void_p(address + skipped), ctypes.c_size_t(size), mmap.MADV_DONTNEED)


def _drop_private_pages() -> None:
    for storage in list(_private.values()) if _is_in_loop() else ():
        drop_pages(storage.data_ptr(), storage.nbytes())
    _loops.clear()
    _private.clear()


if sys.platform == "linux":
    _madvise = ctypes.CDLL(None).madvise
    os.register_at_fork(after_in_child=_drop_private_pages)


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
    """Return all freed memory to the system now, before a large allocation."""
    _spare.clear()
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)


# A fork would keep the freed pages that its parent returns or uses again.
os.register_at_fork(after_in_child=_pools.clear)
os.register_at_fork(after_in_child=return_unused_memory)


def returned_memory(num_bytes: int) -> Tensor:
    """Return memory [num_bytes], uint8, that goes back to the system when it is freed.

    In a user's program the C library keeps its settings, and would retain much of the memory of
    messages. Only the last few small blocks are kept, for the next messages of their size: the
    system takes longer to provide pages than a socket to fill them. Raises `OSError` or
    `RuntimeError` where there is none. The memory is `private`.
    """
    if num_bytes < _LARGE_BYTES or not hasattr(mmap, "MAP_PRIVATE"):
        return torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
    size = _pooled_size(_block_size(num_bytes))
    block = _pooled_block(size) or _spare_block(size) or _new_block(size)
    memory = np.frombuffer(block, np.uint8, count=num_bytes)
    weakref.finalize(memory, _keep, block).atexit = False
    return private(torch.from_numpy(memory))


def keep_blocks(owner: object, sizes: Sequence[int]) -> None:
    """Keep one freed block of `returned_memory` for each of these sizes in bytes, however large.

    For memory that every round needs again, so `return_unused_memory` leaves it. The owner's next
    call frees it. A block also serves a slightly smaller size.
    """
    _pools.pop(owner, None)
    if blocks := [_block_size(size) for size in sizes]:
        _pools[owner] = {size: deque(maxlen=blocks.count(size)) for size in blocks}


@contextmanager
def keeping_blocks(sizes: Sequence[int]) -> Iterator[None]:
    """Do `keep_blocks` until the `with` ends."""
    owner = object()
    keep_blocks(owner, sizes)
    try:
        yield
    finally:
        keep_blocks(owner, [])


def _block_size(num_bytes: int) -> int:
    return -(-num_bytes // _LARGE_BYTES) * _LARGE_BYTES


def _pooled_size(size: int) -> int:
    """Return the least size of `keep_blocks` that serves blocks of `size`; else `size`."""
    kept = [each for by_size in _pools.copy().values() for each in by_size]
    return min((each for each in kept if size <= each <= size * _SLACK), default=size)


def _pools_for(size: int) -> list[deque[memoryview]]:
    return [by_size[size] for by_size in _pools.copy().values() if size in by_size]


def _pooled_block(size: int) -> memoryview | None:
    for pool in _pools_for(size):
        with suppress(IndexError):
            return pool.pop()
    return None


def _keep(block: memoryview) -> None:
    if pools := _pools_for(len(block)):
        min(pools, key=lambda pool: len(pool) == pool.maxlen).append(block)
    if pools or 2 * len(block) > _KEPT_BYTES:
        return
    _spare.append(block)
    with suppress(IndexError, RuntimeError):  # another thread changes them; the next call trims
        while sum(map(len, _spare)) > _KEPT_BYTES:
            _spare.popleft()


def _spare_block(size: int) -> memoryview | None:
    for _ in range(len(_spare)):
        with suppress(IndexError):  # another thread has taken the last one
            block = _spare.popleft()
            if len(block) == size:
                return block
            _spare.append(block)
    return None


def _new_block(size: int) -> memoryview:
    # Touching small pages takes as long as three copies. Huge ones begin at multiples of their
    # size, and what is mapped around them takes no memory.
    block = mmap.mmap(-1, size + 2 * HUGE_PAGE_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    start = -ctypes.addressof(ctypes.c_char.from_buffer(block)) % HUGE_PAGE_BYTES
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):  # a kernel that has none
            block.madvise(mmap.MADV_HUGEPAGE, start, size // HUGE_PAGE_BYTES * HUGE_PAGE_BYTES)
    return memoryview(block)[start : start + size]
