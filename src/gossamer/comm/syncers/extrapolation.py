"""The extrapolation of a partial merge's mean, for the matrices on which the sites disagree.

Sites lower their learning rate for the outer momentum, which factors do not get. A longer outer
step makes up for that where noise dominates, as the mean is then far shorter than each answer.
Where the answers agree, each site has already gone the whole way, and it would overshoot.

The multiple is that of FedExP (Jhunjhunwala et al. 2023), for answers a and their weighted mean:

    max(1, mean(|a|^2) / (2 |mean(a)|^2))
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from gossamer.codec.factors import Factors

_SAMPLED_COLUMNS = 32  # not rows, as a few of an embedding's dominate
_SLICES_LEAST = 2  # of a partial merge
_RARE_SLICES = 8  # from which the slices' momentum adds little


def limit_for_sweep(limit: float, num_slices: int) -> float:
    """Return the part of a limit that the slices' momentum leaves.

    In the shortest sweep, it makes up for the lower learning rate alone, as in dense merges.
    """
    share = (num_slices - _SLICES_LEAST) / (_RARE_SLICES - _SLICES_LEAST)
    return min(limit, 1 + max(0.0, share) * (limit - 1))


def extrapolation(answers: Sequence[Factors], shares: Sequence[float], limit: float) -> float:
    """Return the multiple of a matrix's mean change, from 1 to `limit`; `shares` sum to 1."""
    samples = torch.stack([_sample(factors) for factors in answers]).double()
    weights = samples.new_tensor(shares)
    mean_square = float(weights @ torch.linalg.vector_norm(samples, dim=1).square())
    square_of_mean = float((weights @ samples).square().sum())
    if not square_of_mean:
        return 1.0
    return min(limit, max(1.0, mean_square / (2 * square_of_mean)))


def _sample(factors: Factors) -> Tensor:
    stride = max(1, factors.right.shape[1] // _SAMPLED_COLUMNS)
    return (factors.right[:, ::stride].T @ factors.left).flatten()
