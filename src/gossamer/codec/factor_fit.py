"""The search for a matrix's factors: a sum of terms, each a scale and two vectors of three levels.

Most of the effect of a weight matrix's change lies in a few directions. Power iteration finds them,
as in PowerSGD (Vogels et al. 2019). They are rounded, and each row is then fitted to them.

Three levels are too coarse for a direction that dominates, or whose rows differ widely, as the
tokens of a vocabulary do. So a direction can take several terms, each of which rounds what the
earlier ones have left. The terms go where the most is left.

The small decompositions run on the host. On a GPU they would start cuSOLVER in mid-training, when
there may be no memory for it.
"""

from typing import NamedTuple

import torch
from torch import Tensor

_THRESHOLD = 0.2  # of a vector's largest magnitude, as in `gossamer.codec.ternary`
_DIVISOR_LEAST = 2.0**-120
_RIDGE = 1e-3  # rounded directions may be equal
_TERMS_MAX = 4  # of one direction; a further scale would be too small for its byte


class Terms(NamedTuple):
    """The matrix `(left.T * scales) @ right`, with levels as [rank, rows] and [rank, columns]."""

    scales: Tensor
    left: Tensor
    right: Tensor


def refined_terms(matrix: Tensor, rank: int) -> Terms:
    """Return `rank` terms whose sum is close to an fp32 matrix."""
    directions = _levels(_leading_directions(matrix, rank))
    rest = _inverse_gram(directions) @ _projected(matrix, directions).T
    unit = _largest(rest)
    rest /= unit  # squares could overflow or vanish
    squared_lengths = directions.abs().sum(1)
    candidates = []
    errors: list[Tensor] = []
    for num_terms in range(1, min(rank, _TERMS_MAX) + 1):
        count = rank // num_terms  # only so many directions can have that many terms
        rest = rest[:count]
        error = rest.square().sum(1) * squared_lengths[:count]
        if errors and error.max() <= errors[0].min():
            break
        errors.append(error)
        levels = _levels(rest)
        scales = _best_scales(rest, levels)
        candidates.append(Terms(scales, levels, directions[:count]))
        rest.addcmul_(levels, scales[:, None], value=-1)
    chosen = torch.cat(errors).argsort(descending=True, stable=True)[:rank]
    fields = zip(*candidates, strict=True)
    scales, left, right = (torch.cat(field).index_select(0, chosen) for field in fields)
    return Terms(scales * unit, left, right)


def masked_terms(matrix: Tensor, rank: int, free: Tensor) -> Terms:
    """Return `refined_terms` whose sum will be added only where `free` is 1, and not where it is 0.

    They are lengthened, or a matrix that is pruned to a tenth would go only a tenth of the way.
    """
    values = matrix * free
    terms = refined_terms(values, rank)
    scales = terms.scales / _largest(terms.scales)  # the fit squares them
    product = torch.mm(terms.left.T * scales, terms.right, out=values).mul_(free).view(-1)
    multiple = (product @ matrix.view(-1)).clamp(min=0) / (product @ product).clamp(min=1)
    return terms._replace(scales=scales * multiple)


def _leading_directions(matrix: Tensor, rank: int) -> Tensor:
    """Return an estimate of the leading right singular vectors, as [rank, columns]."""
    # Sums of rows are as good a start as a random product, at half its cost.
    num_summed, num_left = divmod(len(matrix), rank)
    start = matrix[num_left:].view(num_summed, rank, -1).sum(0)
    start[:num_left] += matrix[:num_left]
    start /= _largest(start)  # each product multiplies by the matrix's scale
    left = _projected(matrix, start)
    left /= _largest(left)
    return _orthonormal_rows((left.T @ matrix).T)


def _projected(matrix: Tensor, directions: Tensor) -> Tensor:
    return matrix @ directions.T.contiguous()  # a third faster than with the transposed view


def _orthonormal_rows(columns: Tensor) -> Tensor:
    basis: Tensor = torch.linalg.qr(columns.cpu()).Q
    return basis.T.to(columns.device)


def _inverse_gram(directions: Tensor) -> Tensor:
    """Return the matrix that turns products with these directions into a least-squares fit."""
    gram = (directions @ directions.T).cpu()
    gram.diagonal().add_(_RIDGE)
    inverse: Tensor = torch.linalg.inv_ex(gram).inverse
    return inverse.to(directions.device)


def _levels(vectors: Tensor) -> Tensor:
    """Return -1, 0 or 1 for each value."""
    steps = vectors.abs().amax(1, keepdim=True).mul_(2 * _THRESHOLD)
    return (vectors / steps.clamp_(min=_DIVISOR_LEAST)).round_().clamp_(-1, 1)


def _best_scales(vectors: Tensor, levels: Tensor) -> Tensor:
    return (vectors * levels).sum(1) / levels.abs().sum(1).clamp_(min=1)


def _largest(values: Tensor) -> Tensor:
    return values.abs().max().clamp(min=_DIVISOR_LEAST)
