"""Gossip with momentum: the rate at which disagreement between workers shrinks or grows.

Without gradients, or with constant ones, a round is linear in two vectors of each worker:

    NesterovGossip      (x, v)          gasloc
    HeavyBallGossip     (x, x_prev)     gasloc_accelerated

On an eigenvector of the round's Laplacian Lambda with eigenvalue l it multiplies the two by a
matrix A(l) = constant + l slope [2, 2]. Rates here are mean squares per round: E||disagreement||^2
goes as rate^rounds; below 1 is stable.
"""

import math
from typing import NamedTuple

import numpy as np

from gossamer.comm.mixing.graphs import Weights
from gossamer.comm.mixing.matrices import Matrix, global_matrix
from gossamer.comm.mixing.spectra import ZERO, graphs_of_period, nontrivial_eigenvalues
from gossamer.comm.mixing.topologies import Topology
from gossamer.errors import ConfigError


class NesterovGossip(NamedTuple):
    """`v <- mu v + Lambda x; x <- x - lr (Lambda x + mu v)`: an outer step on x - W x."""

    outer_learning_rate: float
    outer_momentum: float

    def matrices(self) -> tuple[Matrix, Matrix]:
        """Return constant and slope of A(l), for (x, v)."""
        lr, mu = self
        constant = np.array([[1, -lr * mu**2], [0, mu]])
        return constant, np.array([[-lr * (1 + mu), 0], [1, 0]])


class HeavyBallGossip(NamedTuple):
    """`x <- x - alpha Lambda x + gamma (x - x_prev)`: momentum on the points before mixing."""

    alpha: float
    gamma: float

    def matrices(self) -> tuple[Matrix, Matrix]:
        """Return constant and slope of A(l), for (x, x_prev)."""
        constant = np.array([[1 + self.gamma, -self.gamma], [1, 0]])
        return constant, np.array([[-self.alpha, 0], [0, 0]])


Gossip = NesterovGossip | HeavyBallGossip


def consensus_rate(
    topology: Topology,
    weights: Weights,
    num_workers: int,
    gossip: Gossip,
) -> float:
    """Return the mean-square consensus rate per round, exactly: 0 for one worker.

    - One graph for ever: the largest squared eigenvalue of A(l) over all l.
    - Graphs in turn: the squared radius of the product over a period, per round.
    - Random matchings or rings: the second moments' map commutes with all relabellings and keeps
      covariances positive. So its radius has an eigenvector that no relabelling changes, 2 by 2
      numbers times I - J, and the map on these is the mean of A(l) (x) A(l) over all l.
    """
    if num_workers == 1:
        return 0.0
    constant, slope = gossip.matrices()
    graphs = graphs_of_period(topology, weights, num_workers)
    if topology.changes == "in turn":
        centred = np.eye(num_workers) - global_matrix(num_workers)
        product = np.kron(np.eye(2), centred)
        for graph in graphs:
            product = (np.kron(constant, centred) + np.kron(slope, graph.laplacian())) @ product
        return float(_radius(product) ** (2 / len(graphs)))
    eigenvalues = nontrivial_eigenvalues(graphs[0].laplacian())
    rounds = constant + eigenvalues[:, None, None] * slope
    if topology.changes == "never":
        return _radius(rounds) ** 2
    return _radius(np.mean([np.kron(a, a) for a in rounds], axis=0))


def _radius(matrices: np.ndarray) -> float:
    """Return the largest modulus of an eigenvalue of one matrix, or of several."""
    return float(np.abs(np.linalg.eigvals(matrices)).max())


def check_agreement(
    topology: Topology,
    weights: Weights,
    num_workers: int,
    gossip: Gossip,
) -> None:
    """Raise `ConfigError` where disagreement does not shrink, with the nearest choice that does."""
    rate = consensus_rate(topology, weights, num_workers, gossip)
    if rate < 1:
        return
    step, momentum = gossip._fields
    stable = stable_choice(topology, weights, num_workers, gossip)
    advice = f"no smaller {momentum} or {step} helps"
    if stable is not None:
        slower = consensus_rate(topology, weights, num_workers, stable)
        advice = f"{step} = {stable[0]:g} with {momentum} = {stable[1]:g} is stable ({slower:.3g})"
    raise ConfigError(
        f"method.{momentum} = {gossip[1]:g} with {step} = {gossip[0]:g} lets the workers drift "
        f"apart: on {topology.name} with {num_workers} workers their squared disagreement changes "
        f"by a factor of {rate:.3g} in a round; {advice}; or set method.allow_unstable = true"
    )


def counts_to_check(planned: int, most: int) -> list[int]:
    """Return the sizes at which a growing run is checked ahead; large graphs differ little."""
    counts = range(planned + 1, most + 1)
    return sorted({*counts[:32], *counts[-2:]})


def stable_choice(
    topology: Topology, weights: Weights, num_workers: int, gossip: Gossip
) -> Gossip | None:
    """Return a choice near the given one whose disagreement shrinks by 5 % or more in a round.

    The same step with the largest smaller momentum out of 0, 0.1, ...; else half the step, and so
    on. None where there is none, as on a graph that is not connected.
    """
    step, momentum = gossip
    for halvings in range(8):
        for tenths in reversed(range(10)):
            lower = type(gossip)(step / 2**halvings, tenths / 10)
            if lower[1] <= momentum and (
                consensus_rate(topology, weights, num_workers, lower) < 0.95
            ):
                return lower
    return None


def fastest_gossip(
    laplacian: Matrix, *, alpha: float | None = None, gamma: float | None = None
) -> HeavyBallGossip:
    """Return the alpha and gamma with the fastest consensus on one fixed graph; given ones stay.

    With l = l_2, L = l_M of the Laplacian and chi = L / l:

        alpha = 4 / (sqrt L + sqrt l)^2, gamma = ((sqrt chi - 1) / (sqrt chi + 1))^2

    and the modulus is (sqrt chi - 1) / (sqrt chi + 1) instead of (chi - 1) / (chi + 1). For a given
    gamma the best alpha is 2 (1 + gamma) / (l + L); for a given alpha the best gamma is
    max((1 - sqrt(alpha l))^2, (1 - sqrt(alpha L))^2).

    Parts of a graph that is not connected each agree within themselves at that pace; without any
    edge alpha is 1 and gamma 0.
    """
    if alpha is not None and gamma is not None:
        return HeavyBallGossip(alpha, gamma)
    positive = _positive_eigenvalues(laplacian)
    if len(positive) == 0:
        return HeavyBallGossip(1.0 if alpha is None else alpha, gamma or 0.0)
    low, high = float(positive[0]), float(positive[-1])
    if alpha is not None:
        roots = (1 - math.sqrt(alpha * low)) ** 2, (1 - math.sqrt(alpha * high)) ** 2
        return HeavyBallGossip(alpha, max(roots))
    if gamma is None:
        root = math.sqrt(high / low)
        gamma = ((root - 1) / (root + 1)) ** 2
    return HeavyBallGossip(2 * (1 + gamma) / (low + high), gamma)


def _positive_eigenvalues(laplacian: Matrix) -> np.ndarray:
    eigenvalues = nontrivial_eigenvalues(laplacian)
    positive: np.ndarray = eigenvalues[eigenvalues > ZERO * max(1.0, eigenvalues.max(initial=0.0))]
    return positive
