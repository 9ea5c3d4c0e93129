"""The merge of a long fragment in host memory, block by block, by the rule of `mixing.merge`.

One contributor after the other is added to the result, and only a block of its values is decoded
at a time. So a merge needs memory for its result and a few blocks, however many contribute.

PyTorch's threads share each operation on a block. The bits depend neither on their number
nor on the vector instructions that a CPU has.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.codec.payloads import block_codec_of
from gossamer.mixing.merge import CANCELLED, relative_weights
from gossamer.outer.fused import fused_add_
from gossamer.training.layout import cut_slices, new_like
from gossamer.utils.heartbeat import beat
from gossamer.utils.tensors import as_one_call

SpanReader = Callable[[slice], Tensor]
"""Returns a span of a contributor's vector, which is valid until the next call of any reader."""

_Column = NDArray[np.float64]  # [rows, 1]

_THREAD_VALUES = 1 << 17  # fewer are not worth waking a thread for

# These decide the bits, so a change needs a field of `Rules`.
_BLOCK = 1 << 20  # values: work for 32 of PyTorch's threads
_RUN = 512
_SQUARES_LEAST = 1e-24  # in a smaller sum, squares that have vanished in fp32 may count


def payload_readers(payloads: Sequence[Tensor], codec: str, like: Tensor) -> list[SpanReader]:
    """Return readers of vectors such as `like`, of which those in bytes have a block codec."""
    found = block_codec_of(codec)
    decode = None if found is None else found.span_decoder(like)
    return [
        partial(decode, given) if decode and given.dtype is torch.uint8 else given.__getitem__
        for given in payloads
    ]


def difference_readers(
    point: Tensor, slices: Sequence[slice], vectors: Sequence[Tensor]
) -> list[SpanReader]:
    """Return readers of `gather(point, slices) - vector`, for spans within a tensor."""
    room = new_like(vectors[0][:_BLOCK])

    def read(vector: Tensor, span: slice) -> Tensor:
        _, (piece,) = cut_slices(slices, [span.start, size := span.stop - span.start])
        return torch.sub(point[piece], vector[span], out=room[:size])

    return [partial(read, vector) for vector in vectors]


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
    for span, direct, count in zip(tensors, is_direct, rows or [1] * len(tensors), strict=True):
        if direct or len(readers) == 1:
            for block in _cut(span, _BLOCK):
                _average(out[block], (read(block) for read in readers), shares)
        elif width := (span.stop - span.start) // max(1, count):
            for group in _cut(span, max(1, _BLOCK // width) * width):
                _RowGroup(out, group, width).merge(readers, shares)
    return out


def _cut(span: slice, size: int) -> Iterator[slice]:
    for start in range(span.start, span.stop, size):
        yield slice(start, min(start + size, span.stop))
        beat()


def _average(out: Tensor, blocks: Iterator[Tensor], shares: Sequence[float]) -> None:
    """Write the weighted average to `out`; with equal shares, in the bits of `mean_of`."""
    first = out.copy_(next(blocks))
    if len(shares) > 1:
        total, term = new_like(out), new_like(out)
        torch.sub(next(blocks), first, out=total).mul_(shares[1])
        for block, share in zip(blocks, shares[2:], strict=True):
            fused_add_(total, torch.sub(block, first, out=term), share)
        out.add_(total.div_(sum(shares)))


class _RowGroup:
    """Rows with a norm each: several that fit into a block, or one of any length."""

    def __init__(self, out: Tensor, span: slice, width: int) -> None:
        self._span = span
        self._rows = (span.stop - span.start) // width
        self._sums = list(self._blocks(out.__getitem__))

    def merge(self, readers: Sequence[SpanReader], shares: Sequence[float]) -> None:
        """Write the rows' Radial-Directional Average."""
        radius = self._write_mean(readers, shares, is_plain=np.zeros(1, dtype=bool))
        length = _norms(self._sums)
        has_cancelled = length < CANCELLED
        if (has_cancelled & (radius > 0)).any():
            self._write_mean(readers, shares, is_plain=has_cancelled)
        stretch = np.where(has_cancelled, 1.0, radius / np.maximum(length, CANCELLED))
        for total in self._sums:
            total.mul_(total.new_tensor(stretch))

    def _blocks(self, read: SpanReader) -> Iterator[Tensor]:
        return (read(span).view(self._rows, -1) for span in _cut(self._span, _BLOCK))

    def _write_mean(
        self, readers: Sequence[SpanReader], shares: Sequence[float], *, is_plain: NDArray[np.bool_]
    ) -> _Column:
        """Write the mean of directions, in plain rows that of values; return the mean norms."""
        radius, least = np.zeros((self._rows, 1)), torch.finfo(self._sums[0].dtype).tiny
        for index, read in enumerate(readers):
            kept = list(self._blocks(read)) if len(self._sums) == 1 else None  # else read twice
            share, norms = shares[index] / sum(shares), _norms(kept or self._blocks(read))
            radius += share * norms
            scales = share / np.where(is_plain, 1.0, np.maximum(norms, least))
            for total, block in zip(self._sums, kept or self._blocks(read), strict=True):
                if index == 0:
                    torch.mul(block, block.new_tensor(scales), out=total)
                elif self._rows == 1:
                    fused_add_(total, block, scales.item())
                else:
                    total.add_(torch.mul(block, block.new_tensor(scales), out=new_like(block)))
        return radius


def _norms(blocks: Iterable[Tensor]) -> _Column:
    norms: _Column = np.sqrt(sum(_sum_of_squares(block.numpy()) for block in blocks))
    return norms.reshape(-1, 1)


def _sum_of_squares(rows: NDArray[Any]) -> NDArray[np.float64]:
    """Return each row's sum of squares: over short runs in its own type, and over those in fp64."""
    whole = rows.shape[1] // _RUN * _RUN
    runs = rows[:, :whole].reshape(len(rows), -1, _RUN)
    threads = min(torch.get_num_threads(), runs.size // _THREAD_VALUES)
    if threads > 1:
        axis = int(len(rows) < threads)
        parts = _threads(os.getpid()).map(_dot, np.array_split(runs, threads, axis))
        of_runs = np.concatenate(list(parts), axis)
    else:
        of_runs = _dot(runs)
    sums: NDArray[np.float64] = of_runs.astype(np.float64).sum(axis=1) + _dot(rows[:, whole:])
    is_unsafe = (sums < _SQUARES_LEAST) | np.isinf(sums)
    if is_unsafe.any() and rows.any():
        sums[is_unsafe] = _dot(rows[is_unsafe].astype(np.float64))
    beat()
    return sums


def _dot(values: NDArray[Any]) -> Any:
    # Unlike PyTorch and BLAS, einsum does not choose its order of additions by the CPU.
    return np.einsum("...i,...i->...", values, values)


@cache
def _threads(process: int) -> ThreadPoolExecutor:
    """Return the threads for norms; a forked process needs its own."""
    return ThreadPoolExecutor(_BLOCK // _THREAD_VALUES, thread_name_prefix="norms")
