"""Pinned host memory for updates, so that the training thread only queues their copy to a GPU.

Pinning calls the device's driver, which other threads must not do while a CUDA graph is captured.
So the training thread `provide`s blocks, and the thread that decodes an update only borrows one.
"""

import weakref
from collections import deque
from contextlib import suppress

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

BYTES_LEAST = 1 << 20
"""The size from which an update is worth a block."""

_SLACK = 1.125  # a model's fragments differ by a tenth at most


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
