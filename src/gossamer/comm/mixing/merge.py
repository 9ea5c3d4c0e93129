"""Means of vectors: plain ones, and weighted ones for contributors that did unequal work.

Source: Decoupled DiLoCo (arXiv:2604.21428): its weights, and its Radial-Directional Averaging. What
one norm spans is left open there: the formulas take a whole fragment, the text speaks of tensors.
Here it is a tensor or a row of one. For long fragments see `decoupled.vectors.block_merge`.
"""

import math
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import as_one_call
from gossamer.errors import ConfigError
from gossamer.training.layout import BLOCK_VALUES, blocks_of, converted, new_like, temporary
from gossamer.training.sharding import elementwise

APART_STEPS = 500
"""Steps without a merge after which replicas may be in different basins."""

_ALIKE_COSINE, _APART_COSINE = 0.75, 0.6
CANCELLED = 1e-6
"""A mean direction shorter than this has none: the weighted average is taken instead."""


@as_one_call
def mean_of(values: Sequence[Tensor], out: Tensor | None = None) -> Tensor:
    """Return the mean of equal-shaped tensors, in `out` or a tensor of its own.

    Taken as the first plus the mean difference to it: equal inputs give exactly that value, however
    many they are, and inputs that are close lose nothing. So Mix1 before an exact Mix2 changes no
    bit.

    Args:
        values: the tensors, at least one.
        out: may be one of them.
    """
    out = new_like(values[0]) if out is None else out
    if out.is_meta:  # nothing to compute, and torch works out shapes at length
        return out
    if len(values) == 1:
        return out.copy_(values[0])
    _write_mean(out, values)
    return out


@elementwise()
def _write_mean(out: Tensor, values: Sequence[Tensor]) -> None:
    for mean, first, second, *others in blocks_of(out, *values):
        total = torch.sub(second, first, out=temporary(first))
        for other in others:
            total.add_(torch.sub(other, first, out=temporary(first, 1)))
        # Halving gives the same bits either way, and a division takes twice as long.
        torch.add(total.div_(len(values)) if others else total.mul_(0.5), first, out=mean)


def token_weight(tokens: float, steps: int) -> float:
    """Return a learner's weight in a merge, tokens * (tokens / steps); 0 without a step."""
    if steps < 0 or tokens < 0:
        raise ConfigError(f"tokens and steps are 0 or more; got {tokens} and {steps}")
    return tokens * (tokens / steps) if steps else 0.0


def weighted_average(
    vectors: Sequence[Tensor], weights: Sequence[float], out: Tensor | None = None
) -> Tensor:
    """Return sum_m w_m v_m / sum_m w_m, in `out` or a tensor of its own.

    Taken as the first vector plus the mean difference to it, weights relative to the largest: equal
    vectors give exactly that value, and equal weights the same bits as the unweighted mean.

    Args:
        vectors: equal shapes, at least one.
        weights: one each, 0 or more and finite, not all of them 0.
        out: may be one of the vectors.

    Raises `ConfigError` where the weights are not so.
    """
    shares = relative_weights(vectors, weights)
    out = new_like(vectors[0]) if out is None else out
    if out.is_meta:
        return out
    if len(vectors) == 1:
        return out.copy_(vectors[0])
    _write_weighted(out, vectors, shares)
    return out


@elementwise()
def _write_weighted(out: Tensor, vectors: Sequence[Tensor], shares: Sequence[float]) -> None:
    for mean, first, *others in blocks_of(out, *vectors):
        difference = torch.zeros_like(first)
        for other, share in zip(others, shares[1:], strict=True):
            difference.add_(torch.sub(other, first, out=temporary(first)), alpha=share)
        torch.add(difference.div_(sum(shares)), first, out=mean)


@as_one_call
def radial_directional_average(
    vectors: Sequence[Tensor], weights: Sequence[float], *, rows: int = 1, out: Tensor | None = None
) -> Tensor:
    """Return the vectors' mean direction at their mean length, in `out` or a tensor of its own.

        RDA = [sum w ||v|| / sum w] phi(sum w phi(v) / sum w),   phi(x) = x / ||x||, phi(0) = 0

    Averaging M nearly orthogonal vectors of length R gives length R / sqrt(M), which would change
    the best outer learning rate with M; this keeps R. Vectors whose directions cancel (a mean
    direction shorter than `CANCELLED`) are averaged plainly. Arguments and errors as in
    `weighted_average`.

    Args:
        rows: so many equal parts of the vectors, one behind the other, are each merged by itself.
        out: none of the vectors.
    """
    shares = relative_weights(vectors, weights)
    direction = new_like(vectors[0]) if out is None else out
    if direction.is_meta or direction.numel() == 0:
        return direction
    if len(vectors) == 1:
        return direction.copy_(vectors[0])
    norms = [row_norms(vector, rows) for vector in vectors]
    total = sum(shares)
    # In fp64, where the reciprocal of any fp32 norm is finite.
    scales = [
        torch.where(norm > 0, share / total / norm, 0.0)
        for share, norm in zip(shares, norms, strict=True)
    ]
    for these, (mean, *blocks) in _row_blocks(rows, direction, *vectors):
        mean.zero_()
        for block, scale in zip(blocks, scales, strict=True):
            mean.add_(converted(converted(block, torch.float64).mul_(scale[these]), mean.dtype))
    length = row_norms(direction, rows)
    radius = sum(share * norm for share, norm in zip(shares, norms, strict=True)) / total
    has_cancelled = length < CANCELLED
    scale_rows_(direction, torch.where(has_cancelled, 0.0, radius / length))
    if bool(has_cancelled.any()):
        plain = weighted_average(vectors, weights).view(rows, -1)
        direction.copy_(torch.where(has_cancelled, plain, direction.view(rows, -1)).view(-1))
    return direction


def _row_blocks(rows: int, *vectors: Tensor) -> Iterator[tuple[slice, Sequence[Tensor]]]:
    """Yield matching blocks [rows, columns] of flat vectors, and which of their rows those are."""
    width = vectors[0].numel() // rows
    step = max(1, BLOCK_VALUES // width)
    for first in range(0, rows, step):
        count = min(step, rows - first)
        for blocks in blocks_of(*(v[first * width : (first + count) * width] for v in vectors)):
            yield slice(first, first + count), [block.view(count, -1) for block in blocks]
        beat()


def row_norms(vector: Tensor, rows: int) -> Tensor:
    """Return the Euclidean norms of `rows` equal parts of a flat vector, fp64 [rows, 1]."""
    parts = vector.view(rows, -1)
    if vector.numel() <= BLOCK_VALUES or type(vector) is not Tensor or not vector.is_cpu:
        norms: Tensor = torch.linalg.vector_norm(parts, dim=1, keepdim=True, dtype=torch.float64)
        return norms
    # PyTorch would copy all of it to fp64. A row stays whole, as its sum depends on the order.
    groups = torch.split(parts, max(1, BLOCK_VALUES // parts.shape[1]))
    wide = new_like(groups[0], torch.float64)
    found = []
    for group in groups:
        found.append(torch.linalg.vector_norm(wide[: len(group)].copy_(group), dim=1, keepdim=True))
        beat()
    return torch.cat(found)


def scale_rows_(vector: Tensor, scales: Tensor) -> None:
    """Multiply the equal parts of a flat vector in place, each by its scale [rows, 1]."""
    vector.view(scales.numel(), -1).mul_(scales.to(vector.dtype))


def merge_fragment(
    vectors: Sequence[Tensor],
    weights: Sequence[float],
    tensors: Sequence[slice],
    is_direct: Sequence[bool],
    rows: Sequence[int] | None = None,
) -> Tensor:
    """Merge a fragment's outer gradients tensor by tensor.

    Args:
        vectors: one per contributor, flat [numel].
        weights: as in `weighted_average`.
        tensors: where each tensor lies in the fragment's vector; together all of it.
        is_direct: which of them are averaged plainly (embeddings, whose gradients are not
            orthogonal); the others by `radial_directional_average`.
        rows: for each tensor, the number of rows with a norm of their own; default: 1, one norm for
            a tensor.
    """
    merged = new_like(vectors[0])
    if merged.is_meta:
        return merged
    counts = rows or [1] * len(tensors)
    for piece, direct, count in zip(tensors, is_direct, counts, strict=True):
        parts = [vector[piece] for vector in vectors]
        if direct:
            weighted_average(parts, weights, out=merged[piece])
        else:
            radial_directional_average(parts, weights, rows=count, out=merged[piece])
    return merged


def relative_weights(vectors: Sequence[object], weights: Sequence[float]) -> list[float]:
    """Check the weights, and return them divided by the largest."""
    if not vectors or len(vectors) != len(weights):
        raise ConfigError(f"{len(vectors)} vectors and {len(weights)} weights cannot be merged")
    largest = max(weights)
    if not all(0 <= weight < math.inf for weight in weights) or largest == 0:
        raise ConfigError(f"weights are 0 or more, finite, and not all 0; got {list(weights)}")
    return [weight / largest for weight in weights]


def weights_if_apart(
    weights: Sequence[float], replica: Callable[[int], Tensor], least: float = 0.0
) -> list[float]:
    """Return the weights of a merge, less for the replicas that are far from a leading one.

    Below a cosine of about 0.7, the mean of two replicas has a higher loss than either.

    Args:
        least: the factor for those that are too far to be averaged.
    """
    # Not the largest: with equal speeds, each fragment would have another.
    leader = next(index for index, own in enumerate(weights) if own >= 0.6 * max(weights))
    leading = replica(leader)

    def factor(index: int) -> float:
        cosine = round(float(torch.cosine_similarity(leading, replica(index), 0)), 2)
        return min(1.0, max(least, (cosine - _APART_COSINE) / (_ALIKE_COSINE - _APART_COSINE)))

    return [own if index == leader else own * factor(index) for index, own in enumerate(weights)]
