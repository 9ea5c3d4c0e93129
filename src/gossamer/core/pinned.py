"""Pinned host memory, so that a thread only queues its copies to and from a GPU.

Pinning calls the device's driver, which other threads must not do while a CUDA graph is captured.
So the training thread `provide`s blocks, and the thread that decodes an update only borrows one.
"""

import ctypes
import weakref
from collections import deque
from contextlib import suppress

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.core.streams import cuda_driver

BYTES_LEAST = 1 << 20
"""The size from which an update is worth a block."""

_SLACK = 1.125  # a model's fragments differ by a tenth at most

_IN_PLACE_BYTES_LEAST = 1 << 26  # less memory may share its pages with other allocations
_pinned_in_place = weakref.WeakSet[torch.UntypedStorage]()


def pin_in_place(vector: Tensor, device: torch.device) -> None:
    """Pin the memory of a large vector for as long as it lives, without a copy or rounding.

    If the system refuses, copies to the `device` are slower but the same.
    """
    storage = vector.untyped_storage()
    driver = cuda_driver()
    if driver is None or storage.nbytes() < _IN_PLACE_BYTES_LEAST or storage in _pinned_in_place:
        return
    _pinned_in_place.add(storage)
    address = ctypes.c_void_p(storage.data_ptr())
    context = ctypes.c_void_p()
    with torch.cuda.device(device):
        torch.cuda.current_stream().query()  # a thread gets its context only with its first call
        driver.cuCtxGetCurrent(ctypes.byref(context))
        error = driver.cuMemHostRegister_v2(address, ctypes.c_size_t(storage.nbytes()), 0)
    if not error:
        weakref.finalize(storage, _unpin, driver, context, address).atexit = False


def _unpin(driver: ctypes.CDLL, context: ctypes.c_void_p, address: ctypes.c_void_p) -> None:
    """Undo `pin_in_place` in any thread, or later memory at this address would count as pinned."""
    driver.cuCtxPushCurrent_v2(context)
    driver.cuMemHostUnregister(address)
    driver.cuCtxPopCurrent_v2(ctypes.byref(ctypes.c_void_p()))


class PinnedBlocks:
    """The blocks of one process. Each is free again when the last view of its loan is deleted."""

    def __init__(self) -> None:
        self._free = deque[NDArray[np.uint8]]()  # the garbage collector adds them, in any thread
        self._bytes = 0

    def provide(self, num_bytes: int, bytes_max: int) -> None:
        """Pin a block for updates of this size, unless one is free, or all have `bytes_max`."""
        has_free = any(len(block) >= num_bytes for block in self._free.copy())
        if num_bytes < BYTES_LEAST or has_free or self._bytes >= bytes_max:
            return
        size = 1 << (round(num_bytes * _SLACK) - 1).bit_length()  # as PyTorch would round it
        block = torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)
        self._free.append(block.numpy())
        self._bytes += size

    def borrow(self, numel: int, dtype: torch.dtype) -> Tensor | None:
        """Return a flat tensor in a free block; None if there is none of this size.

        Keep the tensor until the device has finished any copy from it.
        """
        num_bytes = numel * dtype.itemsize
        for _ in range(len(self._free) if num_bytes >= BYTES_LEAST else 0):
            with suppress(IndexError):  # another thread has taken the last one
                block = self._free.popleft()
                if len(block) >= num_bytes:
                    loan = block[:num_bytes]
                    weakref.finalize(loan, self._free.append, block).atexit = False
                    return torch.from_numpy(loan).view(dtype)
                self._free.append(block)
        return None

    def clear(self) -> None:
        """Give up all blocks, as the run has ended."""
        self._free = deque()
        self._bytes = 0


pinned_blocks = PinnedBlocks()
