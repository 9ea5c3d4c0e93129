"""The merge of a long fragment in host memory, block by block; `merge` has the rule.

A contributor's values are read twice, for their norm and for the sum, and may stay encoded in
between. So a merge needs memory for its result and a few blocks, however many contribute.

PyTorch's threads share each operation on a block. The order of all additions is fixed here, so the
bits depend neither on the number of threads nor on the width of the CPU's vectors.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.mixing.merge import CANCELLED, relative_weights
from gossamer.utils.heartbeat import beat
from gossamer.utils.tensors import as_one_call

SpanReader = Callable[[slice], Tensor]
"""Returns a span of a contributor's vector, which is valid until the next call of any reader."""

_Column = NDArray[np.float64]  # [rows, 1]

# These decide the bits, so a change needs a field of `Rules`.
_BLOCK = 1 << 19
_SERIAL_MAX = 1 << 16  # squares that one thread adds
_SQUARES_LEAST = 1e-24  # in a smaller sum, squares that have vanished in fp32 may count


@as_one_call
def merge_by_blocks(
    readers: Sequence[SpanReader],
    weights: Sequence[float],
    tensors: Sequence[slice],
    is_direct: Sequence[bool],
    rows: Sequence[int] | None = None,
    *,
    out: Tensor,
) -> Tensor:
    """Write the merge of a fragment to `out`, and return that; see `merge_fragment`."""
    shares = relative_weights(readers, weights)
    work = _work(threading.get_ident(), out.dtype)
    for span, direct, count in zip(tensors, is_direct, rows or [1] * len(tensors), strict=True):
        if direct or len(readers) == 1:
            for block in _cut(span, _BLOCK):
                _average(out[block], (read(block) for read in readers), shares, work)
        elif width := (span.stop - span.start) // max(1, count):
            for group in _cut(span, max(1, _BLOCK // width) * width):
                _RowGroup(out, group, width, work[0]).merge(readers, shares)
    return out


@lru_cache(maxsize=2)
def _work(thread: int, dtype: torch.dtype) -> Tensor:
    return torch.empty(2, _BLOCK, dtype=dtype, device="cpu")


def _cut(span: slice, size: int) -> Iterator[slice]:
    for start in range(span.start, span.stop, size):
        yield slice(start, min(start + size, span.stop))
        beat()


def _average(out: Tensor, blocks: Iterator[Tensor], shares: Sequence[float], work: Tensor) -> None:
    """Write the weighted average to `out`; with equal shares, in the bits of `mean_of`."""
    first = out.copy_(next(blocks))
    if len(shares) > 1:
        total, term = work[:, : len(out)]
        torch.sub(next(blocks), first, out=total).mul_(shares[1])
        for block, share in zip(blocks, shares[2:], strict=True):
            total.add_(torch.sub(block, first, out=term).mul_(share))
        out.add_(total.div_(sum(shares)))


class _RowGroup:
    """Rows with a norm each: several that fit into a block, or one of any length."""

    def __init__(self, out: Tensor, span: slice, width: int, work: Tensor) -> None:
        self._out = out
        self._span = span
        self._rows = (span.stop - span.start) // width
        self._work = work

    def merge(self, readers: Sequence[SpanReader], shares: Sequence[float]) -> None:
        """Write the rows' Radial-Directional Average."""
        parts = np.reshape(shares, (-1, 1, 1)) / sum(shares)
        norms = np.stack([self._norms(map(read, _cut(self._span, _BLOCK))) for read in readers])
        radius = sum(parts * norms)
        scales = parts / np.maximum(norms, torch.finfo(self._out.dtype).tiny)
        length = self._norms(self._write_sum(readers, scales))
        has_cancelled = length < CANCELLED
        if (has_cancelled & (radius > 0)).any():
            list(self._write_sum(readers, np.where(has_cancelled, parts, scales)))
        stretch = np.where(has_cancelled, 1.0, radius / np.maximum(length, CANCELLED))
        self._out[self._span].view(self._rows, -1).mul_(self._out.new_tensor(stretch))

    def _write_sum(self, readers: Sequence[SpanReader], scales: _Column) -> Iterator[Tensor]:
        """Write the sum of the scaled vectors, and yield each block while it is in the cache."""
        first, *others = self._out.new_tensor(scales)
        for block in _cut(self._span, _BLOCK):
            total = self._out[block].view(self._rows, -1)
            term = self._work[: total.numel()].view_as(total)
            torch.mul(readers[0](block).view_as(total), first, out=total)
            for read, scale in zip(readers[1:], others, strict=True):
                total.add_(torch.mul(read(block).view_as(total), scale, out=term))
            yield total

    def _norms(self, blocks: Iterator[Tensor]) -> _Column:
        return np.sqrt(sum(self._sum_of_squares(block.view(self._rows, -1)) for block in blocks))

    def _sum_of_squares(self, block: Tensor) -> _Column:
        """Return the sum for each row, pairwise: PyTorch's own order differs between CPUs."""
        squares = torch.mul(block, block, out=self._work[: block.numel()].view_as(block))
        while squares.numel() > _SERIAL_MAX and squares.shape[1] % 2 == 0:
            left, right = squares.chunk(2, dim=1)
            squares = left.add_(right)
        with np.errstate(over="ignore"):
            sums: _Column = squares.numpy().sum(axis=1, keepdims=True).astype(np.float64)
        unsafe = np.flatnonzero((sums < _SQUARES_LEAST) | np.isinf(sums))
        if len(unsafe) and (values := block.numpy()[unsafe]).any():
            sums[unsafe] = np.square(values, dtype=np.float64).sum(axis=1, keepdims=True)
        return sums
