"""A matrix's two thin factors: a sum of terms, each a scale and two vectors of three levels.

Most of the effect of a weight matrix's change lies in a few directions. Power iteration finds them,
as in PowerSGD (Vogels et al. 2019). They are rounded, and each row is then fitted to them.

Three levels are too coarse for a direction that dominates, or whose rows differ widely, as the
tokens of a vocabulary do. So a direction can take several terms, each of which rounds what the
earlier ones have left. The terms go where the most is left.

Most operations are on the thin factors, so batches of different shapes share them in a *stack*. No
value is read on the host. Cholesky's decomposition stands in for QR, which a GPU would do matrix by
matrix.

Each term has a scale from 0 to 255, times one power of two for the matrix. So decoding sums small
integers, which gives the same bits in any order, on any device, and with TF32 or bf16 inputs. The
bits of encoding may differ between machines.

Layout: the exponent, the scales, then each term's left and right levels, five to a byte.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import embedding, hardshrink, pad

from gossamer.comm.codec.ternary import DIGITS

_THRESHOLD = 0.2  # of a vector's largest magnitude, as in `gossamer.comm.codec.ternary`
_DIVISOR_LEAST = 2.0**-120
_RIDGE = 1e-3  # rounded directions may be equal
_RELATIVE_RIDGE = 1e-12  # above the rounding errors of fp64, which could make a pivot negative
_DEPENDENT = 1e-5  # that ridge leaves less of a direction which earlier ones span
_TERMS_MAX = 4  # of one direction; a further scale would be too small for its byte
_MATRIX = (1, 2)  # the dimensions of each matrix in a batch
_PADDED_SHARE = 1 / 4  # of a stack's values, that its factors may have; the fit holds six copies
_SCALE_MAX = 255
_EXPONENT_LEAST = -120  # products stay normal numbers, which no device flushes to zero
_EXPONENT_MAX = 100  # and they stay finite

FIRST_BYTE_MAX = _EXPONENT_MAX - _EXPONENT_LEAST
"""A larger first byte says that the encoded matrix had a value that is not finite, or too large."""


class Terms(NamedTuple):
    """The matrices `(left * scales).mT @ right`.

    Args:
        scales: [matrices, rank, 1].
        left, right: levels, as [matrices, rank, rows] and [matrices, rank, columns].
    """

    scales: Tensor
    left: Tensor
    right: Tensor


class Matrices(NamedTuple):
    """A batch of fp32 matrices [matrices, rows, columns], and the number of terms for each."""

    values: Tensor
    rank: int


@dataclass(frozen=True)
class _Stack:
    """Batches whose factors are padded with zeros to one shape; only the products are separate."""

    batches: Sequence[Matrices]

    @cached_property
    def shape(self) -> tuple[int, int, int, int]:
        """The number of all matrices, and their largest rank, rows and columns."""
        counts, rows, columns = zip(*(values.shape for values, _ in self.batches), strict=True)
        return sum(counts), max(rank for _, rank in self.batches), max(rows), max(columns)

    @property
    def is_compact(self) -> bool:
        count, rank, rows, columns = self.shape
        numel = sum(values.numel() for values, _ in self.batches)
        return count * rank * (rows + columns) <= _PADDED_SHARE * numel

    def _padded(self, *shape: int) -> Tensor:
        like = self.batches[0].values
        return like.new_zeros(shape) if len(self.batches) > 1 else like.new_empty(shape)

    def _with_parts(self, *stacked: Tensor) -> Iterator[tuple[Matrices, tuple[Tensor, ...]]]:
        counts = [len(values) for values, _ in self.batches]
        split = (each.split_with_sizes(counts) for each in stacked)
        parts = zip(*split, strict=True) if len(counts) > 1 else [stacked]
        return zip(self.batches, parts, strict=True)

    def row_sums(self) -> Tensor:
        """Return [matrices, rank, columns], in which each row of a matrix is added once."""
        count, rank, _, columns = self.shape
        sums = self._padded(count, rank, columns)
        for (values, own_rank), (part,) in self._with_parts(sums):
            num_summed, num_left = divmod(values.shape[1], own_rank)
            out = part[:, :own_rank, : values.shape[2]]
            torch.sum(torch.unflatten(values[:, num_left:], 1, (num_summed, own_rank)), 1, out=out)
            if num_left:
                out[:, :num_left].add_(values[:, :num_left])
        return sums

    def projected(self, directions: Tensor) -> Tensor:
        """Return `matrices @ directions.mT`."""
        count, rank, rows, _ = self.shape
        products = self._padded(count, rows, rank)
        right = directions.mT.contiguous()  # a third faster than with the transposed view
        for (values, _), (own, out) in self._with_parts(right, products):
            torch.bmm(values, own[:, : values.shape[2]], out=out[:, : values.shape[1]])
        return products

    def combined(self, left: Tensor) -> Tensor:
        """Return `left.mT @ matrices`."""
        count, rank, _, columns = self.shape
        products = self._padded(count, rank, columns)
        for (values, _), (own, out) in self._with_parts(left, products):
            torch.bmm(own[:, : values.shape[1]].mT, values, out=out[:, :, : values.shape[2]])
        return products

    def unpadded(self, terms: Terms) -> Iterator[Terms]:
        """Yield each batch's part of terms that are in the order of their worth."""
        for (values, rank), (scales, left, right) in self._with_parts(*terms):
            _, rows, columns = values.shape
            yield Terms(scales[:, :rank], left[:, :rank, :rows], right[:, :rank, :columns])


def fitted_terms(batches: Sequence[Matrices]) -> list[Terms]:
    """Return terms for each batch, whose sums are close to its matrices."""
    stacks: list[_Stack] = []
    for batch in batches:
        if stacks and (joined := _Stack([*stacks[-1].batches, batch])).is_compact:
            stacks[-1] = joined
        else:
            stacks.append(_Stack([batch]))
    return [terms for stack in stacks for terms in stack.unpadded(_padded_terms(stack))]


def _padded_terms(stack: _Stack) -> Terms:
    directions = _levels(_leading_directions(stack))
    rank = directions.shape[1]
    rest = _inverse_gram(directions) @ stack.projected(directions).mT
    unit = _largest(rest, _MATRIX)
    rest /= unit  # squares could overflow or vanish
    lengths = torch.linalg.vector_norm(directions, dim=2, keepdim=True)
    candidates = []
    for num_terms in range(1, min(rank, _TERMS_MAX) + 1):
        count = rank // num_terms  # only so many directions can have that many terms
        rest = rest[:, :count]
        error = torch.linalg.vector_norm(rest, dim=2, keepdim=True) * lengths[:, :count]
        levels = _levels(rest)
        scales = _best_scales(rest, levels)
        candidates.append((error, scales, levels, directions[:, :count]))
        if num_terms < _TERMS_MAX:
            rest.addcmul_(levels, scales, value=-1)
    errors, *fields = (torch.cat(field, 1) for field in zip(*candidates, strict=True))
    firsts = torch.arange(0, errors.numel(), errors.shape[1], device=errors.device)
    chosen = errors.squeeze(2).topk(rank).indices.add_(firsts.unsqueeze(1))
    scales, left, right = (embedding(chosen, field.flatten(0, 1)) for field in fields)
    return Terms(scales * unit, left, right)


def _leading_directions(stack: _Stack) -> Tensor:
    """Return an estimate of the leading right singular vectors, as [matrices, rank, columns]."""
    start = stack.row_sums()  # as good a start as a random product, at half its cost
    start /= _largest(start, _MATRIX)  # each product multiplies by the matrix's scale
    left = stack.projected(start)
    left /= _largest(left, _MATRIX)
    guess = stack.combined(left).double()
    gram = guess @ guess.mT
    gram.diagonal(dim1=1, dim2=2).mul_(1 + _RELATIVE_RIDGE).add_(_DIVISOR_LEAST**2)
    return hardshrink((_whitener(gram) @ guess).float(), _DEPENDENT)


def _whitener(gram: Tensor) -> Tensor:
    """Return the matrices that make vectors with these products orthonormal, in their order."""
    identity = torch.eye(gram.shape[1], dtype=gram.dtype, device=gram.device)
    lower = torch.linalg.cholesky_ex(gram).L
    inverse: Tensor = torch.linalg.solve_triangular(lower, identity, upper=False)
    return inverse


def _inverse_gram(directions: Tensor) -> Tensor:
    """Return the matrices that turn products with these directions into a least-squares fit."""
    gram = (directions @ directions.mT).double()
    gram.diagonal(dim1=1, dim2=2).add_(_RIDGE)
    whitener = _whitener(gram)
    return (whitener.mT @ whitener).float()


def _levels(vectors: Tensor) -> Tensor:
    """Return -1, 0 or 1 for each value."""
    steps = _largest(vectors, (2,)).mul_(2 * _THRESHOLD)
    return (vectors / steps).round_().clamp_(-1, 1)


def _best_scales(vectors: Tensor, levels: Tensor) -> Tensor:
    counts = levels.abs().sum(2, keepdim=True).clamp_(min=1)
    return (vectors * levels).sum(2, keepdim=True).div_(counts)


def _largest(values: Tensor, dimensions: tuple[int, ...]) -> Tensor:
    return values.abs().amax(dimensions, keepdim=True).clamp_(min=_DIVISOR_LEAST)


class Factors(NamedTuple):
    """The matrices `left.mT @ right`, as [matrices, rank, rows] and [.., columns] in fp32."""

    left: Tensor
    right: Tensor


class _Tables(NamedTuple):
    """Constants on one device.

    Args:
        units, limits: by the exponent's byte, the unit of the scales, and a bound on them.
        places, levels: the value of each digit in a byte, and each byte's five levels.
    """

    units: Tensor
    limits: Tensor
    places: Tensor
    levels: Tensor


def factor_bytes(rows: int, columns: int, rank: int) -> int:
    """Return the size of a matrix's encoded factors."""
    return 1 + rank + math.ceil(rank * (rows + columns) / DIGITS)


def encode_factors(terms: Terms) -> tuple[Tensor, Factors]:
    """Return the bytes [matrices, `factor_bytes`] of terms, and their factors as decoded."""
    scales, left, right = terms
    tables = _tables(scales.device)
    exponents = torch.bucketize(scales.amax(1), tables.limits, right=True)
    units = embedding(exponents, tables.units)
    scales = (scales / units).round_()
    digits = torch.cat([left, right], 2).flatten(1).add_(1)
    codes = (
        pad(digits, (0, -digits.shape[1] % DIGITS)).view(len(digits), -1, DIGITS) @ tables.places
    )
    encoded = torch.cat([exponents.float(), scales.flatten(1), codes], 1).to(torch.uint8)
    return encoded, Factors(left * (scales * units), right)


def decode_factors(encoded: Tensor, rows: int, columns: int, rank: int) -> Factors:
    """Undo `encode_factors`. Any bytes give a finite product."""
    tables = _tables(encoded.device)
    exponents, scales, codes = encoded.int().tensor_split([1, 1 + rank], 1)
    digits = embedding(codes, tables.levels).flatten(1)[:, : rank * (rows + columns)]
    left, right = torch.unflatten(digits, 1, (rank, -1)).tensor_split([rows], 2)
    return Factors(left * (scales.unsqueeze(2) * embedding(exponents, tables.units)), right)


@cache
def _tables(device: torch.device) -> _Tables:
    exponents = [min(byte + _EXPONENT_LEAST, _EXPONENT_MAX) for byte in range(256)]
    places = [3**digit for digit in range(DIGITS)]
    tables = (
        [[2.0**exponent] for exponent in exponents],
        [_SCALE_MAX * 2.0**exponent for exponent in exponents[: FIRST_BYTE_MAX + 1]],
        places,
        [[byte // place % 3 - 1 for place in places] for byte in range(256)],
    )
    return _Tables(*(torch.tensor(each, dtype=torch.float32, device=device) for each in tables))
