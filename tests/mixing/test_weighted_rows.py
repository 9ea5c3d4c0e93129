"""Gossip with data weights is convex, counts changes by their weights, and is no less stable."""

from itertools import combinations

import numpy as np
import pytest

from gossamer.comm.mixing.data_weights import change_weights, weighted_row
from gossamer.comm.mixing.graphs import weighted_graph


def test_a_change_counts_by_its_share_for_each_step() -> None:
    assert change_weights((0.3, 0.4, 0.3), {0: 30, 2: 10}) == pytest.approx({0: 0.25, 2: 0.75})


@pytest.mark.parametrize("density", [0.0, 0.5, 1.0])
@pytest.mark.parametrize("count", [2, 3, 8])
def test_the_consensus_has_each_change_by_its_weight(count: int, density: float) -> None:
    random, members = np.random.default_rng(count), range(count)
    edges = [(i, j) for i, j in combinations(members, 2) if not i or random.random() < density]
    graph = weighted_graph(members, edges)
    weights = [0.0, *random.dirichlet([0.5] * (count - 1))]  # the hub has none
    rows = [weighted_row(graph, worker, dict(enumerate(weights))) for worker in members]
    matrix = np.array([[dict(row.neighbours).get(j, 0.0) for j in members] for row in rows])
    matrix += np.diag(1 - matrix.sum(1))
    assert matrix.min() > -1e-12
    assert np.linalg.eigvals(matrix).real.min() > np.linalg.eigvalsh(graph.matrix()).min() - 1e-9
    for counted in np.linalg.matrix_power(matrix, 4096) * [row.scale for row in rows]:
        assert counted / counted.sum() == pytest.approx(weights, abs=1e-9)
        assert counted.sum() >= 0.5
