"""Vectors of zeros, which take memory only where other values are written to them."""

import mmap
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from gossamer.core.tensors.host_memory import drop_pages

_MAP_NORESERVE = 0x4000  # <sys/mman.h>


def _is_on_host(vector: Tensor) -> bool:
    return type(vector) is Tensor and vector.is_cpu and vector.numel() > 0


def lazy_zeros_like(vector: Tensor) -> Tensor:
    """Return zeros like a flat vector; on the host, the system provides each page when written."""
    if not _is_on_host(vector):
        return vector.new_zeros(vector.shape)
    try:
        memory = np.zeros(vector.nbytes, np.uint8)
    except MemoryError:  # Linux refuses more than all its memory, unless told that parts suffice
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE
        memory = np.frombuffer(mmap.mmap(-1, vector.nbytes, flags), np.uint8)
    return torch.from_numpy(memory).view(vector.dtype)


def lazy_copy(vector: Tensor) -> Tensor:
    """Return a copy of a flat vector; of a single expanded zero, `lazy_zeros_like` it."""
    is_blank = _is_on_host(vector) and vector.stride(0) == 0 and not vector[0]
    return lazy_zeros_like(vector) if is_blank else vector.clone()


def free(vector: Tensor, slices: Sequence[slice]) -> None:
    """Set slices of a vector to zero; on the host, return their memory to the system."""
    clear(vector, slices)
    for piece in slices if _is_on_host(vector) else ():
        drop_pages(vector[piece].data_ptr(), vector[piece].nbytes)


def clear(vector: Tensor, slices: Sequence[slice]) -> None:
    """Set slices of a vector to zero, without writing to those that are zero already."""
    for piece in slices:
        if not vector.is_meta and vector[piece].count_nonzero():
            vector[piece].zero_()
