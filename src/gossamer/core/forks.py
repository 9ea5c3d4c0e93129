"""Keeps a worker's own vectors out of the processes that a user's loop forks.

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
import sys
from threading import Thread, current_thread
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch import Tensor, UntypedStorage

_BYTES_LEAST = 16 * mmap.PAGESIZE
_loops = WeakKeyDictionary[object, Thread]()  # of each run's loop; an ended one's id is reused
_private = WeakValueDictionary[int, UntypedStorage]()
_inherited = WeakValueDictionary[int, UntypedStorage]()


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
