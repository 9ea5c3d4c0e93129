"""Mixing matrices W, exactly as workers apply them, and how fast they contract disagreement.

Rows and columns follow the order of `members`. With X [M, P] the workers' vectors as rows, mixing
is `W @ X`. All matrices here are fp64, symmetric and doubly stochastic, so the mean is conserved.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossamer.errors import ConfigError

Matrix = NDArray[np.float64]


def global_matrix(num_workers: int) -> Matrix:
    """Return J [M, M], the matrix of the exact average over all workers."""
    return np.full((num_workers, num_workers), 1.0 / num_workers)


def contraction(matrices: Matrix | Sequence[Matrix]) -> float:
    """Return rho, the least number with E||(W - J) X||^2 <= rho ||(I - J) X||^2 for every X [M, P].

    For one W this is the squared second-largest singular value; for several, taken as equally
    likely draws of a random W, the largest eigenvalue of mean(W^T W) - J (the same X for all).
    0 agrees at once, 1 does not help; a single worker gives 0.
    """
    draws = matrices if isinstance(matrices, Sequence) else [matrices]
    if not draws:
        raise ConfigError("the contraction of no matrix is not defined")
    second: Matrix = np.mean([w.T @ w for w in draws], axis=0)
    excess: Matrix = second - global_matrix(len(second))
    return max(0.0, float(np.linalg.eigvalsh(excess)[-1]))
