"""The arithmetic between the values of equal tiles and their bytes in a partial payload.

It is the same on CPUs and GPUs, and reads no value on the host. Any range of a tile can be decoded
alone, with the same bits on all machines. So a site's ranks decode the rows that they hold.

The dense slices of a batch are one `ternary` payload for each tile, from one call of the codec.
Each slice is padded with zeros to whole blocks. A shorter last block has its digits closer together
(`TernaryCodec`), so they are first moved to their places in a whole one.

Each pass over flat values between the matrix products is a kernel (`gossamer.comm.codec.kernels`),
or else plain PyTorch with the same bits.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from gossamer.comm.codec.kernels import kernels_for
from gossamer.comm.codec.partial.factors import (
    Factors,
    Matrices,
    Terms,
    decode_factors,
    encode_factors,
    fitted_terms,
)
from gossamer.comm.codec.partial.formats import DENSE, TileCodec, rows_around
from gossamer.comm.codec.partial.masks import NOTHING, Mask
from gossamer.comm.codec.ternary import DIGITS
from gossamer.core.tensors.streams import queue_copy

_WIDTH = DENSE.block // DIGITS
_SCALE_BYTES = DENSE.scale_dtype.itemsize
Bases = Callable[[int], Tensor]
"""Returns a tile's global weights before the merge, by its place in the batch; masks need them."""

_DIVISOR_LEAST = 2.0**-120
_BF16_BITS = -1 << 16  # of an fp32 number


class _Sizes(NamedTuple):
    """The layout of a batch of slices.

    Args:
        num_blocks: of each.
        whole, rest: its values in whole blocks, and those in a shorter last one.
        rest_width: the bytes of the latter.
    """

    num_slices: int
    num_blocks: int
    whole: int
    rest: int
    rest_width: int

    @classmethod
    def of(cls, count: int, numel: int) -> _Sizes:
        rest = numel % DENSE.block
        num_blocks = math.ceil(numel / DENSE.block)
        return cls(count, num_blocks, numel - rest, rest, math.ceil(rest / DIGITS))

    def last_digits(self, padded: Tensor) -> Tensor:
        """Return the last block's places in padded slices, as [slices, 5, `rest_width`]."""
        return torch.unflatten(padded[:, self.whole :], 1, (DIGITS, _WIDTH))[
            :, :, : self.rest_width
        ]


def _num_blocks(sizes: Sequence[_Sizes]) -> int:
    return sum(own.num_slices * own.num_blocks for own in sizes)


def _by_batch(vector: Tensor, sizes: Sequence[_Sizes], width: int) -> Iterator[Tensor]:
    """Yield each batch's view [slices, items] of a vector with `width` items for each block."""
    lengths = [own.num_slices * own.num_blocks * width for own in sizes]
    parts = vector.split_with_sizes(lengths) if len(sizes) > 1 else [vector]
    for own, part in zip(sizes, parts, strict=True):
        yield part.view(own.num_slices, own.num_blocks * width)


def _sections(payload: Tensor, sizes: Sequence[_Sizes]) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each batch's scales and codes within the payload of all padded slices."""
    scales, codes = payload.tensor_split([_num_blocks(sizes) * _SCALE_BYTES])
    by_batch = _by_batch(scales, sizes, _SCALE_BYTES), _by_batch(codes, sizes, _WIDTH)
    for own, own_scales, own_codes in zip(sizes, *by_batch, strict=True):
        yield own_scales, own_codes[:, : own.whole // DIGITS + own.rest_width]


def encode_slices(batches: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Return, for each batch [slices, values], the halves of its rows' payloads: scales and codes.

    A value that is not finite gives a scale that is not.
    """
    sizes = [_Sizes.of(*values.shape) for values in batches]
    padded = batches[0].new_zeros(_num_blocks(sizes) * DENSE.block)
    for own, values, part in zip(
        sizes, batches, _by_batch(padded, sizes, DENSE.block), strict=True
    ):
        if own.whole:
            part[:, : own.whole].copy_(values[:, : own.whole])
        if own.rest:
            rest = pad(values[:, own.whole :], (0, -own.rest % DIGITS))
            own.last_digits(part).copy_(torch.unflatten(rest, 1, (DIGITS, -1)))
    return list(_sections(DENSE.encode(padded, checks=False), sizes))


def decode_slices(batches: Sequence[Tensor], numels: Sequence[int]) -> list[Tensor]:
    """Return the fp32 values [slices, numel] of each batch of payloads [slices, bytes]."""
    sizes = list(map(_Sizes.of, map(len, batches), numels, strict=True))
    padded = batches[0].new_empty(_num_blocks(sizes) * DENSE.block, dtype=torch.float32)
    joined = batches[0].new_zeros(DENSE.num_bytes(len(padded)))
    for payloads, (scales, codes) in zip(batches, _sections(joined, sizes), strict=True):
        scales.copy_(payloads[:, : scales.shape[1]])
        codes.copy_(payloads[:, scales.shape[1] :])
    DENSE.decode(joined, padded)
    decoded = []
    for own, numel, part in zip(sizes, numels, _by_batch(padded, sizes, DENSE.block), strict=True):
        if own.rest:
            rest = own.last_digits(part).clone(memory_format=torch.contiguous_format)
            part[:, own.whole : numel] = rest.flatten(1)[:, : own.rest]
        decoded.append(part[:, :numel])
    return decoded


class TileMasks:
    """The masks of a batch of tiles, as operations on their values."""

    def __init__(self, codec: TileCodec, masks: Sequence[bytes]) -> None:
        self._shape = codec.tile.rows, codec.tile.columns
        self._count = len(masks)
        self._masks = {
            index: Mask.read(mask, *self._shape)
            for index, mask in enumerate(masks)
            if mask != NOTHING
        }

    @property
    def has_only_lines(self) -> bool:
        """True unless a mask covers single values, which takes further passes over them."""
        return all(mask.has_only_lines for mask in self._masks.values())

    def wide(self) -> Iterator[tuple[int, Mask]]:
        """Yield the masks that may cover many values outside their lines, with their places."""
        return ((index, mask) for index, mask in self._masks.items() if mask.is_wide)

    def free_lines(self, device: torch.device) -> Factors | None:
        """Return 0 for each masked row and column, else 1, as one term; None for all 1."""
        if not any(mask.rows.any() or mask.columns.any() for mask in self._masks.values()):
            return None
        free = np.ones((self._count, 1, sum(self._shape)), np.float32)
        for index, mask in self._masks.items():
            free[index, 0] = ~np.concatenate([mask.rows, mask.columns])
        return Factors(*torch.split(queue_copy(torch.from_numpy(free), device), [*self._shape], 2))

    def without_lines(self, factors: Factors) -> Factors:
        """Return factors with zeros in the masked rows and columns."""
        free = self.free_lines(factors.left.device)
        return factors if free is None else Factors(*map(torch.mul, factors, free, strict=True))

    def clear(self, values: Tensor, bases: Bases, start: int) -> None:
        """Zero the masked values outside the lines; `values` and `bases` begin at `start`."""
        for index, mask in self._masks.items():
            if not mask.has_only_lines:
                mask.clear(values[index], bases(index) if mask.needs_weights else None, start)


@dataclass
class TileBatch:
    """The bytes [tiles, bytes] of equal tiles in a payload, with their masks.

    A *span* is a range of each tile's flat values.
    """

    codec: TileCodec
    body: Tensor
    masks: TileMasks

    @cached_property
    def factors(self) -> Factors:
        """Those of matrices, with zeros in the masks' rows and columns."""
        codec = self.codec
        shape = codec.tile.rows, codec.tile.columns
        factors = decode_factors(self.body[:, : codec.factor_bytes], *shape, codec.rank)
        return self.masks.without_lines(factors)

    @cached_property
    def dense_values(self) -> Tensor:
        """The values that it adds to the factors' product, in the codec's slice."""
        return _dense_values([self])[0]

    def decode(self, span: slice, bases: Bases, out: Tensor) -> Tensor:
        """Write a span's values to the fp32 `out`, and return that; `bases` are the span's."""
        if self.codec.rank:
            # Libraries differ in the signs of zeros, but no sum with a term of +0 is -0.
            _product(Factors(*(pad(factor, (0, 0, 0, 1)) for factor in self.factors)), span, out)
            self.masks.clear(out, bases, span.start)
        else:
            out.zero_()
        dense = self.codec.dense
        if shared := self.codec.dense_in(span):
            values = self.dense_values[:, shared.start - dense.start : shared.stop - dense.start]
            out[:, shared.start - span.start : shared.stop - span.start].add_(values)
        return out


class TileValues(NamedTuple):
    """The fp32 values [tiles, values] of equal tiles, and what their encoding depends on."""

    codec: TileCodec
    values: Tensor
    masks: TileMasks
    bases: Bases


def encode_batches(given: Sequence[TileValues]) -> list[TileBatch]:
    """Encode batches in shared operations; `PartialCodec.check` shows if that was possible."""
    terms = iter(_masked_terms([each for each in given if each.codec.rank]))
    factored = [_factored(each, next(terms)) if each.codec.rank else None for each in given]
    rests = [
        each.values[:, each.codec.dense] if found is None else found.rest
        for each, found in zip(given, factored, strict=True)
    ]
    batches = []
    for each, found, halves in zip(given, factored, encode_slices(rests), strict=True):
        body = torch.cat(halves if found is None else (found.encoded, *halves), 1)
        batches.append(TileBatch(each.codec, body, each.masks))
        if found is not None:
            batches[-1].factors = found.factors  # saves their decoding
    return batches


class _Factored(NamedTuple):
    """A batch's factors as bytes and as decoded, and what they leave of its slices."""

    encoded: Tensor
    factors: Factors
    rest: Tensor


def _factored(given: TileValues, terms: Terms) -> _Factored:
    codec, values, masks, bases = given
    dense = codec.dense
    encoded, factors = encode_factors(terms)
    factors = masks.without_lines(factors)
    product = _product(factors, dense, values.new_empty(len(values), codec.num_dense))
    masks.clear(product, lambda index: bases(index)[dense], dense.start)
    return _Factored(encoded, factors, torch.sub(values[:, dense], product, out=product))


def prepare_slices(batches: Sequence[TileBatch]) -> None:
    """Decode the `dense_values` of several batches in shared operations."""
    for batch, values in zip(batches, _dense_values(batches) if batches else (), strict=True):
        batch.dense_values = values


def _dense_values(batches: Sequence[TileBatch]) -> list[Tensor]:
    payloads = [each.body[:, each.codec.factor_bytes :] for each in batches]
    return decode_slices(payloads, [each.codec.num_dense for each in batches])


def add_products(
    batches: Sequence[TileBatch], shares: Sequence[float], bases: Bases, out: Tensor, room: Tensor
) -> None:
    """Add each batch's whole product, times its share, in one pass; their masks must act alike.

    Args:
        room: like `out`, to be overwritten.
    """
    first = batches[0]
    scaled = [each.factors.left * share for each, share in zip(batches, shares, strict=True)]
    factors = Factors(torch.cat(scaled, 1), torch.cat([each.factors.right for each in batches], 1))
    if first.masks.has_only_lines:
        torch.unflatten(out, 1, (first.codec.tile.rows, -1)).baddbmm_(
            factors.left.mT, factors.right
        )
    else:
        first.masks.clear(_product(factors, slice(0, out.shape[1]), room), bases, 0)
        out.add_(room)


def _masked_terms(given: Sequence[TileValues]) -> list[Terms]:
    """Return terms for the values outside the masks: changes that wait there would attract some."""
    batches = [Matrices(_without_masked(each), each.codec.rank) for each in given]
    found = fitted_terms(batches)
    for each, (matrices, _), terms in zip(given, batches, found, strict=True):
        for index, mask in each.masks.wide():
            own = Terms(*(field[index] for field in terms))
            _lengthen(own, matrices[index], mask, each.bases(index))
    return found


def _without_masked(given: TileValues) -> Tensor:
    """Return the matrices with zeros in the masks' lines, and in all that wide masks cover."""
    codec, values, masks, bases = given
    matrices = torch.unflatten(values, 1, (codec.tile.rows, -1))
    free = masks.free_lines(matrices.device)
    wide = list(masks.wide())
    if free is not None:
        matrices = (matrices * free.left.mT).mul_(free.right)
    elif wide:
        matrices = matrices.clone()
    for index, mask in wide:
        mask.clear(matrices[index].view(-1), bases(index), 0)
    return matrices


def _lengthen(terms: Terms, matrix: Tensor, mask: Mask, base: Tensor) -> None:
    """Scale one matrix's terms to fit the values outside its mask.

    Otherwise a matrix that is pruned to a tenth would go only a tenth of the way.
    """
    scales = terms.scales.div_(terms.scales.max().clamp(min=_DIVISOR_LEAST))  # the fit squares them
    product = ((terms.left * scales).T @ terms.right).view(-1)
    mask.clear(product, base, 0)
    scales *= (product @ matrix.view(-1)).clamp(min=0) / (product @ product).clamp(min=1)


def _product(factors: Factors, span: slice, out: Tensor) -> Tensor:
    columns = factors.right.shape[2]
    rows, within = rows_around(span, columns)
    left = factors.left[:, :, rows].mT
    if left.shape[1] * columns == out.shape[1]:
        torch.bmm(left, factors.right, out=torch.unflatten(out, 1, (left.shape[1], columns)))
    else:
        out.copy_((left @ factors.right).flatten(1)[:, within])
    return out


def short_difference(base: Tensor, weights: Tensor, out: Tensor) -> Tensor:
    """Write `base - weights` to the fp32 `out`, cut to the digits of bf16, and return that."""
    if kernels := kernels_for([base], [weights], [out]):
        kernels.run_pass("short_difference", base, weights, out)
    else:
        torch.sub(base, weights, out=out).view(torch.int32).bitwise_and_(_BF16_BITS)
    return out


def advance_by(base: Tensor, merged: Tensor, sent: Tensor) -> None:
    """Copy `merged` to `base`, and overwrite it with its difference to `base`, plus `sent`."""
    if kernels := kernels_for([base], [merged], [sent]):
        kernels.run_pass("advance_by", base, merged, sent)
        return
    change = (merged - base).float()
    base.copy_(merged)
    torch.add(change.to(merged.dtype), sent, out=merged)


def take_sent(weights: Tensor, error: Tensor, step: Tensor, sent: Tensor) -> None:
    """Subtract `sent` from the weights, and keep the rest of the step as the error.

    `step` may be overwritten.
    """
    kernels = kernels_for([weights], [step], [sent])
    if kernels and error.dtype is torch.bfloat16:
        kernels.run_pass("take_sent", weights, error, step, sent)
        return
    weights.sub_(sent)
    error.copy_(step.sub_(sent))
