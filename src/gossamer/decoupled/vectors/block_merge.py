"""Decoding all learners' payloads at once takes too much memory, so merges go block by block.

This module computes the merge of `comm.mixing.merge` for large fragments in host memory.

One contributor after the other is added to the result, and only a block of its values is decoded
at a time. So a merge needs memory for its result and a few blocks, however many contribute.

The bits depend neither on the number of threads nor on the vector instructions that a CPU has.
"""

import math
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.comm.codec.blocks import BlockCodec
from gossamer.comm.codec.payloads import block_codec_of
from gossamer.comm.mixing.merge import CANCELLED, relative_weights
from gossamer.core.process.cores import on_threads
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import as_one_call
from gossamer.decoupled.merging.rounding import codec_of_payload
from gossamer.outer.fused import fused_add_
from gossamer.training.layout import BLOCK_VALUES, cut_slices, gather, merge, new_like, temporary

SpanReader = Callable[[slice], Tensor]
"""A function that returns a slice of one learner's vector, valid until any reader's next call."""

_Column = NDArray[np.float64]  # [rows, 1]

_THREAD_VALUES = 1 << 17  # fewer are not worth waking a thread for

# These affect the result's rounding.
_BLOCK = 1 << 20  # values: work for 32 of PyTorch's threads
_RUN = 512
_SQUARES_LEAST = 1e-24  # in a smaller sum, squares that have vanished in fp32 may count


def payload_readers(payloads: Sequence[Tensor], codec: str, like: Tensor) -> list[SpanReader]:
    """Return for each payload a function that reads a slice of its values, decoding on demand.

    Payloads of bytes have a block codec; others are plain vectors. `like` has the decoded size and
    dtype.
    """

    @cache  # payloads share a decoder's memory
    def decoder_of(name: str) -> Callable[[Tensor, slice], Tensor]:
        found = block_codec_of(name)
        assert found is not None
        return found.span_decoder(like)

    readers: list[SpanReader] = []
    for given in payloads:
        if given.dtype is torch.uint8:
            decoder = decoder_of(codec_of_payload(given, codec, like.numel()))
            readers.append(partial(decoder, given))
        else:
            readers.append(given.__getitem__)
    return readers


def difference_readers(
    weights: Tensor, slices: Sequence[slice], vectors: Sequence[Tensor]
) -> list[SpanReader]:
    """Return for each vector a function that computes a slice of its pseudo-gradient.

    The pseudo-gradient is `gather(weights, slices) - vector`.
    """
    room = new_like(vectors[0][:_BLOCK])
    starts = [0, *accumulate(piece.stop - piece.start for piece in slices)]

    def read(vector: Tensor, span: slice) -> Tensor:
        first = bisect(starts, span.start) - 1
        size = span.stop - span.start
        touched = slices[first : bisect(starts, span.stop)]
        _, pieces = cut_slices(touched, [span.start - starts[first], size])
        out = room[:size]
        if len(pieces) == 1:
            base = weights[pieces[0]]
        else:
            base = gather(weights, pieces, out)
        return torch.sub(base, vector[span], out=out)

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
    """Merge the learners' vectors of one fragment into `out`, block by block; return `out`.

    Tensors marked `is_direct` get a weighted average. The others get the Radial-Directional
    Average, which averages norms and directions separately; see `merge_fragment`.

    Args:
        tensors: where each tensor lies in the fragment's vector.
        rows: for each tensor, the number of equal rows that get that average separately, each with
            its own norm. None: one norm for each tensor.
    """
    shares = relative_weights(readers, weights)
    averaged = []
    row_counts = rows or [1] * len(tensors)
    for span, direct, count in zip(tensors, is_direct, row_counts, strict=True):
        if direct or len(readers) == 1:
            averaged.append(span)
        elif width := (span.stop - span.start) // max(1, count):
            for group in _cut(span, max(1, _BLOCK // width) * width):
                if group.stop - group.start == width:
                    _merge_row(out, group, readers, shares)
                else:
                    _merge_rows(out[group].view(-1, width), group, readers, shares)
    # An average has the same bits however it is cut, so its blocks suit the threads' caches.
    size = min(_BLOCK, BLOCK_VALUES * torch.get_num_threads())
    for span in merge(averaged):
        for block in _cut(span, size):
            _average(out[block], (read(block) for read in readers), shares)
    return out


@dataclass(frozen=True)
class EncodedMean:
    """The weighted average of payloads of one codec, which a kernel can take without decoding it.

    The weights are folded into the quantisation scales, which saves passes over memory. So the last
    bit may differ from the result of `merge_by_blocks`.
    """

    payloads: Sequence[Tensor]
    weights: Sequence[float]
    codec: BlockCodec

    @property
    def shares(self) -> list[float]:
        """Return the weights, divided by their sum."""
        relative = relative_weights(self.payloads, self.weights)
        return [weight / sum(relative) for weight in relative]

    def decoded(self, like: Tensor) -> Tensor:
        """Return the average in new memory with the length and type of `like`."""
        return average_payloads(self.payloads, self.weights, self.codec, out=new_like(like))


@as_one_call
def average_payloads(
    payloads: Sequence[Tensor], weights: Sequence[float], codec: BlockCodec, *, out: Tensor
) -> Tensor:
    """Decode payloads of one codec into their `EncodedMean` in `out`; return `out`."""
    shares = EncodedMean(payloads, weights, codec).shares
    totals, *others = (
        codec.decode_pieces(payload, out, writes=index == 0, factor=shares[index])
        for index, payload in enumerate(payloads)
    )
    for total in totals:
        for terms in others:
            total.add_(next(terms))
    return out


def _cut(span: slice, size: int) -> Iterator[slice]:
    for start in range(span.start, span.stop, size):
        yield slice(start, min(start + size, span.stop))
        beat()


def _average(out: Tensor, blocks: Iterator[Tensor], shares: Sequence[float]) -> None:
    """Write the blocks' weighted average to `out`; for equal shares bit-equal to `mean_of`."""
    first = out.copy_(next(blocks))
    if len(shares) > 1:
        total = torch.sub(next(blocks), first, out=_room(out, 0))
        if shares[1] != 1:
            total.mul_(shares[1])
        for block, share in zip(blocks, shares[2:], strict=True):
            fused_add_(total, torch.sub(block, first, out=_room(out, 1)), share)
        out.addcdiv_(total, total.new_tensor(sum(shares)))


def _room(block: Tensor, number: int) -> Tensor:
    room = temporary(block, number)
    return new_like(block) if room is None else room


def _merge_row(
    out: Tensor, span: slice, readers: Sequence[SpanReader], shares: Sequence[float]
) -> None:
    """Merge one span of the learners' vectors into `out`, averaging norm and direction apart.

    This is the Radial-Directional Average. The span may have any length, and has a single norm.
    """
    spans = list(_cut(span, _BLOCK))
    least = torch.finfo(out.dtype).tiny
    sums = [out[block] for block in spans]

    def write_mean(*, is_plain: bool) -> float:
        radius = 0.0
        for index, read in enumerate(readers):
            kept = [read(span)] if len(spans) == 1 else None  # else it is read twice
            share = shares[index] / sum(shares)
            norm = _norm(kept or map(read, spans))
            radius += share * norm
            scale = share if is_plain else share / max(norm, least)
            for total, block in zip(sums, kept or map(read, spans), strict=True):
                if index == 0:
                    torch.mul(block, scale, out=total)
                else:
                    fused_add_(total, block, scale)
                beat()
        return radius

    radius = write_mean(is_plain=False)
    length = _norm(sums)
    if length >= CANCELLED:
        for total in sums:
            total.mul_(radius / length)
    elif radius > 0:
        write_mean(is_plain=True)


def _merge_rows(
    out: Tensor, span: slice, readers: Sequence[SpanReader], shares: Sequence[float]
) -> None:
    """Merge the learners' rows into `out` [rows, width], averaging norm and direction apart.

    This is `_merge_row` for several rows at once, which must fit into one block.
    """

    def write_mean(is_plain: NDArray[np.bool_]) -> _Column:
        radius = np.zeros((len(out), 1))
        least = torch.finfo(out.dtype).tiny
        for index, read in enumerate(readers):
            block = read(span).view(out.shape)
            share = shares[index] / sum(shares)
            norms = _norms(block)
            radius += share * norms
            scales = out.new_tensor(share / np.where(is_plain, 1.0, np.maximum(norms, least)))
            if index == 0:
                torch.mul(block, scales, out=out)
            else:
                out.add_(torch.mul(block, scales, out=new_like(block)))
        return radius

    radius = write_mean(np.zeros(1, dtype=bool))
    length = _norms(out)
    has_cancelled = length < CANCELLED
    if (has_cancelled & (radius > 0)).any():
        write_mean(has_cancelled)
    out.mul_(out.new_tensor(np.where(has_cancelled, 1.0, radius / np.maximum(length, CANCELLED))))


def _norm(blocks: Iterable[Tensor]) -> float:
    return math.sqrt(sum(_sum_of_squares(block.numpy()[None])[0] for block in blocks))


def _norms(rows: Tensor) -> _Column:
    return np.sqrt(_sum_of_squares(rows.numpy())).reshape(-1, 1)


def _sum_of_squares(rows: NDArray[Any]) -> NDArray[np.float64]:
    """Return each row's sum of squares: short runs in the input's dtype, their total in fp64."""
    whole = rows.shape[1] // _RUN * _RUN
    runs = rows[:, :whole].reshape(len(rows), -1, _RUN)
    threads = min(torch.get_num_threads(), runs.size // _THREAD_VALUES)
    if threads > 1:
        axis = 1 if len(rows) < threads else 0
        of_runs = np.concatenate(on_threads(_dot, np.array_split(runs, threads, axis)), axis)
    else:
        of_runs = _dot(runs)
    sums: NDArray[np.float64] = of_runs.astype(np.float64).sum(axis=1)
    if whole < rows.shape[1]:
        sums += _dot(rows[:, whole:])
    listed = sums.tolist()  # usually one, which Python compares faster
    is_out_of_range = min(listed) < _SQUARES_LEAST or math.inf in listed
    if is_out_of_range and rows.any():
        is_unsafe = (sums < _SQUARES_LEAST) | np.isinf(sums)
        sums[is_unsafe] = _dot(rows[is_unsafe].astype(np.float64))
    beat()
    return sums


def _dot(values: NDArray[Any]) -> Any:
    # Unlike PyTorch and BLAS, einsum does not choose its order of additions by the CPU.
    return np.einsum("...i,...i->...", values, values)
