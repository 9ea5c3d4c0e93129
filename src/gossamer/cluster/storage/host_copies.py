"""Copies of a worker's state in host memory, from which a checkpoint is written during training."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.runtime.memory import free_host_bytes
from gossamer.utils.host_memory import return_unused_memory

_PIECE_VALUES = 1 << 24  # copied at a time, so that copying has heartbeats


class Shortage(NamedTuple):
    """The bytes that copies would take on a machine, and those that are free there without them."""

    needed: int
    free: int


class HostCopies:
    """Copies named tensors to host memory, which is used again for the next copies.

    A tensor that has several names is copied once.
    """

    def __init__(self) -> None:
        self._buffers: dict[str, Tensor] = {}

    def shortage(self, tensors: Mapping[str, Tensor], workers_here: int) -> Shortage | None:
        """Return what is missing if the copies would take more than half of the free memory.

        The other half is for activations and messages, which are freed between rounds.
        """
        free = free_host_bytes()
        if free is None:
            return None
        needed = workers_here * sum(tensor.nbytes for tensor in _distinct(tensors).values())
        free += workers_here * sum(buffer.nbytes for buffer in self._buffers.values())
        return Shortage(needed, free) if 2 * needed > free else None

    def of(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return copies of the tensors, which are overwritten by the next call."""
        distinct = _distinct(tensors)
        self._buffers = {
            name: buffer
            for name, buffer in self._buffers.items()
            if name in distinct and _is_alike(buffer, distinct[name])
        }
        for name, tensor in distinct.items():
            if name not in self._buffers:
                self._buffers[name] = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
            _copy(tensor.detach(), self._buffers[name])
        copies = {id(tensor): self._buffers[name] for name, tensor in distinct.items()}
        return {name: copies[id(tensor)] for name, tensor in tensors.items()}

    def release(self) -> None:
        """Free the memory of the copies."""
        if self._buffers:
            self._buffers = {}
            return_unused_memory()


def _distinct(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each tensor once, under its last name."""
    return dict({id(tensor): (name, tensor) for name, tensor in tensors.items()}.values())


def _is_alike(buffer: Tensor, tensor: Tensor) -> bool:
    return buffer.shape == tensor.shape and buffer.dtype == tensor.dtype


def _copy(source: Tensor, target: Tensor) -> None:
    if source.numel() <= _PIECE_VALUES or not source.is_contiguous():
        target.copy_(source)
        return
    pieces = (tensor.view(-1).split(_PIECE_VALUES) for tensor in (source, target))
    for values, copy in zip(*pieces, strict=True):
        copy.copy_(values)
