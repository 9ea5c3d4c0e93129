"""The mixing speed of a topology: eigenvalues, spectral gap, chi, the squared contraction rho.

Closed forms where they are known; the tests hold them against numpy. Everything is fp64, and about
W = I - alpha Lambda with the weights of a rule (`gossamer.comm.mixing.graphs`).

With momentum, the disagreement between workers may also grow. Without gradients, or with constant
ones, a round is linear in two vectors of each worker:

    NesterovGossip      (x, v)          gasloc
    HeavyBallGossip     (x, x_prev)     gasloc_accelerated

On an eigenvector of the round's Laplacian Lambda with eigenvalue l it multiplies the two by a
matrix A(l) = constant + l slope [2, 2]. Rates here are mean squares per round: E||disagreement||^2
goes as rate^rounds; below 1 is stable.
"""

import math
from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from gossamer.comm.mixing.graphs import Matrix, MixingGraph, Weights, contraction, global_matrix
from gossamer.comm.mixing.topologies import (
    Complete,
    Exponential,
    Hypercube,
    OnePeerExponential,
    RandomPairs,
    RandomRing,
    Ring,
    Star,
    Topology,
    Torus,
    hops,
    mixing_graph,
    torus_shape,
)
from gossamer.errors import ConfigError

ZERO = 1e-9  # eigenvalues of a Laplacian below this, times the largest, are zero


@dataclass(frozen=True, slots=True)
class MixingFigures:
    """Figures of a topology's mixing in a round.

    Args:
        num_workers: M.
        num_edges: the number of edges in one round; the mean over the rounds where they take turns.
        degree_min: fewest peers of a worker in a round.
        degree_max: most peers of a worker in a round.
        eigenvalue_2: l_2, the smallest non-trivial eigenvalue of the expected Lambda.
        eigenvalue_max: l_M, its largest.
        chi: l_M / l_2; infinite where the graph is not connected.
        spectral_gap: 1 - the largest modulus of the expected W's non-trivial eigenvalues.
        rho: squared contraction of a round; its geometric mean where rounds take turns.
        rho_is_closed_form: whether rho comes from a formula or from the matrices.
    """

    num_workers: int
    num_edges: float
    degree_min: int
    degree_max: int
    eigenvalue_2: float
    eigenvalue_max: float
    chi: float
    spectral_gap: float
    rho: float
    rho_is_closed_form: bool


def _graphs_of_period(
    topology: Topology, weights: Weights, num_workers: int
) -> tuple[MixingGraph, ...]:
    """Return the graphs of one period of a topology; for a random one, a single draw."""
    rounds = topology.period(num_workers) or 1
    return tuple(
        mixing_graph(topology, weights, seed=0, round_index=r, members=range(num_workers))
        for r in range(rounds)
    )


def expected_laplacian(topology: Topology, weights: Weights, num_workers: int) -> Matrix:
    """Mean of Lambda over the rounds [M, M].

    All labellings of a random matching or ring are equally likely, so that its mean is a multiple
    of I - J with the trace of any draw.
    """
    graphs = _graphs_of_period(topology, weights, num_workers)
    mean: Matrix = np.mean([graph.laplacian() for graph in graphs], axis=0)
    if topology.changes != "at random" or num_workers == 1:
        return mean
    identity = np.eye(num_workers)
    scale = float(np.trace(mean)) / (num_workers - 1)
    return scale * (identity - 1.0 / num_workers)


def _nontrivial_eigenvalues(laplacian: Matrix) -> np.ndarray:
    """Return a Laplacian's eigenvalues, ascending [M - 1], without the zero of the ones vector."""
    return np.linalg.eigvalsh(laplacian)[1:]


def ends_of_spectrum(laplacian: Matrix) -> tuple[float, float]:
    """Return (l_2, l_M) of a Laplacian; the first is 0 where the graph is not connected.

    Raises `ConfigError` for a single worker, which has nobody to mix with.
    """
    eigenvalues = _nontrivial_eigenvalues(laplacian)
    if len(eigenvalues) == 0:
        raise ConfigError("one worker alone has no spectrum")
    smallest = float(eigenvalues[0])
    largest = float(eigenvalues[-1])
    return (smallest if smallest > ZERO * max(largest, 1.0) else 0.0), largest


def computed_contraction(
    topology: Topology, weights: Weights, num_workers: int, alpha: float = 1.0
) -> float:
    """Return rho from the matrices, for every topology.

    With a random graph's labels equally likely in any order, E[W^2] = rho (I - J) + J: rho is the
    mean square of the non-trivial eigenvalues of W.
    """
    if num_workers == 1:
        return 0.0
    graphs = _graphs_of_period(topology, weights, num_workers)
    if topology.changes == "at random":
        eigenvalues = _nontrivial_eigenvalues(graphs[0].laplacian())
        return float(((1.0 - alpha * eigenvalues) ** 2).mean())
    product = np.eye(num_workers)
    for graph in graphs:
        product = graph.matrix(alpha) @ product
    rho = contraction(product) ** (1.0 / len(graphs))
    return rho if rho > 1e-12 else 0.0


def closed_contraction(
    topology: Topology, weights: Weights, num_workers: int, alpha: float = 1.0
) -> float | None:
    """Return rho from a formula, or None where there is none."""
    if num_workers == 1:
        return 0.0
    scale = closed_weight(topology, weights, num_workers)
    if scale is None:
        return None
    a = alpha * scale
    if isinstance(topology, OnePeerExponential):  # commuting pair mixes, worst for a single bit
        return float(abs(1 - 2 * a) ** (2 / len(hops(num_workers))))
    if isinstance(topology, RandomPairs):
        pairs = num_workers // 2
        return 1 - (1 - (1 - 2 * a) ** 2) * pairs / (num_workers - 1)
    eigenvalues = closed_eigenvalues(topology, num_workers)
    if eigenvalues is None:
        return None
    squares = (1 - a * eigenvalues[1:]) ** 2
    return float(squares.mean() if isinstance(topology, RandomRing) else squares.max())


def closed_weight(topology: Topology, weights: Weights, num_workers: int) -> float | None:
    """Return the one lambda_ij that all edges have, by formula; None where they differ."""
    count = num_workers
    power_of_two = count & (count - 1) == 0
    degree: int | None = None
    if isinstance(topology, Complete | Star):
        degree = count - 1
    elif isinstance(topology, Ring | RandomRing):
        degree = min(2, count - 1)
    elif isinstance(topology, Torus):
        degree = sum(min(2, side - 1) for side in torus_shape(count))
    elif isinstance(topology, Hypercube) and power_of_two:
        degree = count.bit_length() - 1
    elif isinstance(topology, Exponential):
        degree = len(_offsets(count))
    elif isinstance(topology, RandomPairs) or (
        isinstance(topology, OnePeerExponential) and power_of_two
    ):
        degree = 1
    if degree is None:
        return None
    return 1.0 if weights == "laplacian" else 1.0 / (1 + degree)


def closed_eigenvalues(topology: Topology, num_workers: int) -> np.ndarray | None:
    """Eigenvalues of the Laplacian with unit weights, ascending, by formula; None without one."""
    count = num_workers
    found: list[float] | None = None
    if isinstance(topology, Complete):
        found = [0.0] + [float(count)] * (count - 1)
    elif isinstance(topology, Star):
        found = [0.0, *[1.0] * (count - 2), *[float(count)] * (count > 1)]
    elif isinstance(topology, Ring | RandomRing):
        found = _cycle(count)
    elif isinstance(topology, Torus):
        rows, columns = torus_shape(count)
        found = [a + b for a in _cycle(rows) for b in _cycle(columns)]
    elif isinstance(topology, Hypercube) and count & (count - 1) == 0:
        bits = count.bit_length() - 1
        found = [2.0 * k for k in range(bits + 1) for _ in range(math.comb(bits, k))]
    elif isinstance(topology, Exponential):
        found = [
            sum(1 - math.cos(2 * math.pi * k * offset / count) for offset in _offsets(count))
            for k in range(count)
        ]
    return None if found is None else np.sort(np.array(found))


def _cycle(count: int) -> list[float]:
    """Eigenvalues of a ring; two nodes have one edge, not two."""
    if count <= 2:
        return [0.0, 2.0][:count]
    return [2 - 2 * math.cos(2 * math.pi * k / count) for k in range(count)]


def _offsets(count: int) -> list[int]:
    """Return how far the neighbours in the exponential graph are, both ways."""
    return sorted({offset % count for hop in hops(count) for offset in (hop, -hop)})


def mixing_figures(
    topology: Topology, weights: Weights, num_workers: int, alpha: float = 1.0
) -> MixingFigures:
    """Return the figures of a topology's mixing that do not depend on a momentum.

    Raises `ConfigError` for fewer than two workers.
    """
    if num_workers < 2:
        raise ConfigError(f"at least two workers are needed to mix; got {num_workers}")
    topology.validate_for(num_workers)
    graphs = _graphs_of_period(topology, weights, num_workers)
    degrees = [degree for graph in graphs for degree in _degrees(graph)]
    laplacian = expected_laplacian(topology, weights, num_workers)
    smallest, largest = ends_of_spectrum(laplacian)
    moduli = np.abs(1.0 - alpha * _nontrivial_eigenvalues(laplacian))
    closed = closed_contraction(topology, weights, num_workers, alpha)
    return MixingFigures(
        num_workers=num_workers,
        num_edges=sum(len(graph.edges) for graph in graphs) / len(graphs),
        degree_min=min(degrees),
        degree_max=max(degrees),
        eigenvalue_2=smallest,
        eigenvalue_max=largest,
        chi=largest / smallest if smallest else math.inf,
        spectral_gap=float(1.0 - moduli.max()),
        rho=computed_contraction(topology, weights, num_workers, alpha)
        if closed is None
        else closed,
        rho_is_closed_form=closed is not None,
    )


def _degrees(graph: MixingGraph) -> list[int]:
    counts = Counter(worker for i, j, _ in graph.edges for worker in (i, j))
    return [counts[worker] for worker in graph.members]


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
    graphs = _graphs_of_period(topology, weights, num_workers)
    if topology.changes == "in turn":
        centred = np.eye(num_workers) - global_matrix(num_workers)
        product = np.kron(np.eye(2), centred)
        for graph in graphs:
            product = (np.kron(constant, centred) + np.kron(slope, graph.laplacian())) @ product
        return float(_radius(product) ** (2 / len(graphs)))
    eigenvalues = _nontrivial_eigenvalues(graphs[0].laplacian())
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
    eigenvalues = _nontrivial_eigenvalues(laplacian)
    positive: np.ndarray = eigenvalues[eigenvalues > ZERO * max(1.0, eigenvalues.max(initial=0.0))]
    return positive
