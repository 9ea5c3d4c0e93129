"""The longer outer step of partial merges in 0.10.0, which stored runs and tapes keep."""

from collections.abc import Sequence

import torch
from torch import Tensor

from gossamer.codec.factors import Factors
from gossamer.merging.outer_step import IntervalRule, MergeKind, Occasion

_SLICES_LEAST = 2  # of a partial merge
_RARE_SLICES = 8  # from which the slices' momentum adds little
_SAMPLED_COLUMNS = 32  # not rows, as a few of an embedding's dominate


def extrapolation(answers: Sequence[Factors], shares: Sequence[float], limit: float) -> float:
    """Return the multiple of a matrix's mean change in a partial merge, from 1 to `limit`.

    Sites lower their learning rate for a momentum that factors do not get. A longer step makes up
    for that where noise dominates, as the mean is then far shorter than each answer. Where the
    answers a agree, it would overshoot. The multiple is FedExP's (Jhunjhunwala et al. 2023):

        mean(|a|^2) / (2 |mean(a)|^2)
    """
    samples = torch.stack([_sample(factors) for factors in answers]).double()
    weights = samples.new_tensor(shares)
    mean_square = float(weights @ torch.linalg.vector_norm(samples, dim=1).square())
    square_of_mean = float((weights @ samples).square().sum())
    if not square_of_mean:
        return 1.0
    return min(limit, max(1.0, mean_square / (2 * square_of_mean)))


def extrapolation_max(rule: IntervalRule, occasion: Occasion, num_slices: int) -> float:
    """Return the limit on a partial merge's `extrapolation`.

    It may undo the lower inner rate, within the limit on the gain.
    """
    if occasion.kind != MergeKind.USUAL:
        return 1.0
    steps = max(1, occasion.steps)
    spare_gain = max(0.0, occasion.gain_max - rule.outer_values(steps).effective_rate)
    return limit_for_sweep(min(1 / rule.inner_share(steps), 1 + spare_gain), num_slices)


def limit_for_sweep(limit: float, num_slices: int) -> float:
    """Return the part of the limit on the extrapolation that the slices' momentum leaves.

    In the shortest sweep, the momentum alone makes up for the lower rate, as in dense merges.
    """
    share = (num_slices - _SLICES_LEAST) / (_RARE_SLICES - _SLICES_LEAST)
    return min(limit, 1 + max(0.0, share) * (limit - 1))


def _sample(factors: Factors) -> Tensor:
    stride = max(1, factors.right.shape[1] // _SAMPLED_COLUMNS)
    return (factors.right[:, ::stride].T @ factors.left).flatten()
