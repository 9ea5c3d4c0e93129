"""The search for a matrix's factors: a sum of terms, each a scale and two vectors of three levels.

Most of the effect of a weight matrix's change lies in a few directions. Power iteration finds them,
as in PowerSGD (Vogels et al. 2019). They are rounded, and each row is then fitted to them.

Three levels are too coarse for a direction that dominates, or whose rows differ widely, as the
tokens of a vocabulary do. So a direction can take several terms, each of which rounds what the
earlier ones have left. The terms go where the most is left.

All functions take a batch of matrices, and read no value on the host. Cholesky's decomposition
stands in for QR, which a GPU would do matrix by matrix.
"""

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import hardshrink

_THRESHOLD = 0.2  # of a vector's largest magnitude, as in `gossamer.codec.ternary`
_DIVISOR_LEAST = 2.0**-120
_RIDGE = 1e-3  # rounded directions may be equal
_RELATIVE_RIDGE = 1e-12  # above the rounding errors of fp64, which could make a pivot negative
_DEPENDENT = 1e-5  # that ridge leaves less of a direction which earlier ones span
_TERMS_MAX = 4  # of one direction; a further scale would be too small for its byte
_MATRIX = (1, 2)  # the dimensions of each matrix in a batch


class Terms(NamedTuple):
    """The matrices `(left * scales).mT @ right`.

    Args:
        scales: [matrices, rank, 1].
        left, right: levels, as [matrices, rank, rows] and [matrices, rank, columns].
    """

    scales: Tensor
    left: Tensor
    right: Tensor


def fitted_terms(matrices: Tensor, rank: int) -> Terms:
    """Return `rank` terms for each fp32 matrix, whose sum is close to it."""
    directions = _levels(_leading_directions(matrices, rank))
    rest = _inverse_gram(directions) @ _projected(matrices, directions).mT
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
        rest.addcmul_(levels, scales, value=-1)
    errors, *fields = (torch.cat(field, 1) for field in zip(*candidates, strict=True))
    chosen = errors.topk(rank, 1).indices
    scales, left, right = (
        field.gather(1, chosen.expand(-1, -1, field.shape[2])) for field in fields
    )
    return Terms(scales * unit, left, right)


def _leading_directions(matrices: Tensor, rank: int) -> Tensor:
    """Return an estimate of the leading right singular vectors, as [matrices, rank, columns]."""
    # Sums of rows are as good a start as a random product, at half its cost.
    num_summed, num_left = divmod(matrices.shape[1], rank)
    start = torch.unflatten(matrices[:, num_left:], 1, (num_summed, rank)).sum(1)
    start[:, :num_left] += matrices[:, :num_left]
    start /= _largest(start, _MATRIX)  # each product multiplies by the matrix's scale
    left = _projected(matrices, start)
    left /= _largest(left, _MATRIX)
    guess = (left.mT @ matrices).double()
    gram = guess @ guess.mT
    gram.diagonal(dim1=1, dim2=2).mul_(1 + _RELATIVE_RIDGE).add_(_DIVISOR_LEAST**2)
    return hardshrink((_whitener(gram) @ guess).float(), _DEPENDENT)


def _projected(matrices: Tensor, directions: Tensor) -> Tensor:
    return matrices @ directions.mT.contiguous()  # a third faster than with the transposed view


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
