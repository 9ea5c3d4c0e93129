"""Gossip with momentum: the second-moment operator, its table, and the optimal pair."""

import math

import numpy as np
import pytest

from gossamer.comm.mixing.graphs import Matrix
from gossamer.comm.mixing.spectra import (
    HeavyBallGossip,
    NesterovGossip,
    check_agreement,
    consensus_rate,
    fastest_gossip,
    stable_choice,
)
from gossamer.comm.mixing.topologies import EdgeList, Topology, mixing_graph, parse_topology
from gossamer.errors import ConfigError

PAIRS, RING = parse_topology("random_pairs"), parse_topology("random_ring")
GOSSIPS = (HeavyBallGossip, NesterovGossip)
GAMMAS = (0.0, 0.2, 0.5, 0.7, 0.8, 0.9)

# topology, alpha * lambda: the rates at GAMMAS that are known of 8 workers (+- 0.01)
TABLE: list[tuple[Topology, float, tuple[float, ...]]] = [
    (PAIRS, 1 / 2, (0.43, 0.49, 0.75, 0.95, 1.06, 1.17)),
    (PAIRS, 1 / 4, (0.58, 0.50, 0.63, 0.81, 0.91, 1.02)),
    (RING, 1 / 3, (0.24, 0.35, 0.64, 0.84, 0.95, 1.05)),
    (RING, 1 / 4, (0.29, 0.32, 0.60, 0.80, 0.90, 1.01)),
]


@pytest.mark.parametrize(("topology", "weight", "known"), TABLE)
def test_the_known_table_of_rates(
    topology: Topology, weight: float, known: tuple[float, ...]
) -> None:
    for gamma, rate in zip(GAMMAS, known, strict=True):
        computed = consensus_rate(topology, "laplacian", 8, HeavyBallGossip(weight, gamma))
        assert computed == pytest.approx(rate, abs=0.02)
        assert (computed < 1) == (rate < 1)


def test_with_dilocos_choice_gasloc_agrees_on_random_pairs() -> None:
    assert consensus_rate(PAIRS, "metropolis", 8, NesterovGossip(0.7, 0.9)) == pytest.approx(
        0.84, abs=0.005
    )
    assert consensus_rate(PAIRS, "metropolis", 8, HeavyBallGossip(1, 0.9)) > 1


def one_round(w: Matrix, gossip: HeavyBallGossip | NesterovGossip) -> Matrix:
    """The map of both vectors on everything, column by column from the update itself."""
    count = len(w)
    columns = []
    for start in np.eye(2 * count):
        x, other = start[:count], start[count:]
        if isinstance(gossip, HeavyBallGossip):
            lazy = x - gossip.alpha * (x - w @ x)
            columns.append(np.concatenate([lazy + gossip.gamma * (x - other), x]))
        else:
            delta = x - w @ x
            v = gossip.outer_momentum * other + delta
            step = delta + gossip.outer_momentum * v
            columns.append(np.concatenate([x - gossip.outer_learning_rate * step, v]))
    return np.stack(columns, axis=1)


@pytest.mark.parametrize("kind", GOSSIPS)
@pytest.mark.parametrize("momentum", [0.0, 0.3, 0.6, 0.9])
@pytest.mark.parametrize("count", [3, 4])
def test_four_numbers_are_the_whole_operator(
    count: int, momentum: float, kind: type[NesterovGossip]
) -> None:
    """Against E[A (x) A] over all matchings, with no use of symmetry, on centred vectors."""
    matchings = {PAIRS.edges(0, r, range(count)) for r in range(60)}
    assert len(matchings) == 3
    both = np.kron(np.eye(2), np.eye(count) - 1 / count)
    total = 0
    for matching in sorted(matchings):
        w = np.eye(count)
        for a, b in matching:
            w[np.ix_((a, b), (a, b))] = 0.5
        a = both @ one_round(w, kind(0.8, momentum)) @ both
        total = total + np.kron(a, a)
    whole = np.abs(np.linalg.eigvals(total / len(matchings))).max()
    rate = consensus_rate(PAIRS, "metropolis", count, kind(0.8, momentum))
    assert rate == pytest.approx(whole, abs=1e-6)


@pytest.mark.parametrize("kind", GOSSIPS)
@pytest.mark.parametrize("name", ["ring", "star", "one_peer_exponential", "erdos_renyi"])
def test_fixed_and_turning_graphs_against_the_product_of_rounds(
    name: str, kind: type[NesterovGossip]
) -> None:
    topology, count, gossip = parse_topology(name), 6, kind(0.9, 0.6)
    turn = topology.period(count) or 1
    product = np.eye(2 * count)
    centre = np.kron(np.eye(2), np.eye(count) - 1 / count)
    for r in range(turn):
        w = mixing_graph(
            topology, "metropolis", seed=0, round_index=r, members=range(count)
        ).matrix()  # fmt: skip
        product = centre @ one_round(w, gossip) @ centre @ product
    expected = np.abs(np.linalg.eigvals(product)).max() ** (2 / turn)
    rate = consensus_rate(topology, "metropolis", count, gossip)
    assert rate == pytest.approx(expected, rel=1e-6)


def test_without_momentum_the_rate_is_rho() -> None:
    for name, rho in (("random_pairs", 3 / 7), ("complete", 0.0), ("random_ring", 5 / 21)):
        for kind in GOSSIPS:
            rate = consensus_rate(parse_topology(name), "metropolis", 8, kind(1, 0))
            assert rate == pytest.approx(rho, abs=1e-12)


def test_the_heavy_ball_is_stable_up_to_twice_one_plus_gamma() -> None:
    """On the complete graph, where all eigenvalues are M."""
    complete = parse_topology("complete")
    for gamma in (0.0, 0.4, 0.9):
        below, above = (
            consensus_rate(complete, "laplacian", 4, HeavyBallGossip(part * (1 + gamma) / 2, gamma))
            for part in (0.999, 1.001)
        )
        assert below < 1 < above


def laplacian_of(name: str, count: int) -> Matrix:
    graph = mixing_graph(
        parse_topology(name), "laplacian", seed=0, round_index=0, members=range(count)
    )
    return graph.laplacian()


def test_the_ring_of_32() -> None:
    """chi = 104.1; 0.98097 without momentum and 0.82147 with it, in norm per round."""
    ring, laplacian = parse_topology("ring"), laplacian_of("ring", 32)
    for gamma, expected in ((0.0, 0.98097), (None, 0.82147)):
        choice = fastest_gossip(laplacian, gamma=gamma)
        rate = consensus_rate(ring, "laplacian", 32, choice)
        assert math.sqrt(rate) == pytest.approx(expected, abs=5e-6)
    low, high = 2 - 2 * math.cos(2 * math.pi / 32), 4
    assert choice.alpha == pytest.approx(4 / (math.sqrt(high) + math.sqrt(low)) ** 2)


def modulus_on(laplacian: Matrix, alpha: float, gamma: float) -> float:
    """The slowest mode's, by the roots of x^2 - (1 + gamma - alpha l) x + gamma = 0."""
    trace = 1 + gamma - alpha * np.linalg.eigvalsh(laplacian)[1:]
    under_root = np.maximum(0, trace**2 - 4 * gamma)
    return float(np.maximum(math.sqrt(gamma), (np.abs(trace) + np.sqrt(under_root)) / 2).max())


@pytest.mark.parametrize(("name", "count"), [("ring", 9), ("star", 6), ("torus", 12)])
def test_no_neighbouring_pair_is_better(name: str, count: int) -> None:
    laplacian = laplacian_of(name, count)
    best = fastest_gossip(laplacian)
    rate = modulus_on(laplacian, *best)
    for a in np.linspace(0.5, 1.5, 41):
        for g in np.linspace(0, 0.99, 100):
            assert rate <= modulus_on(laplacian, a * best.alpha, g) + 1e-7


@pytest.mark.parametrize(("name", "count"), [("ring", 9), ("star", 6), ("torus", 12)])
def test_the_best_partner_of_a_given_alpha_or_gamma(name: str, count: int) -> None:
    laplacian = laplacian_of(name, count)
    high = float(np.linalg.eigvalsh(laplacian)[-1])
    for alpha in (0.2 / high, 1 / high, 2.5 / high):
        choice = fastest_gossip(laplacian, alpha=alpha)
        assert choice.alpha == alpha
        others = [modulus_on(laplacian, alpha, g) for g in np.linspace(0, 0.999, 400)]
        assert modulus_on(laplacian, *choice) <= min(others) + 1e-7
    for gamma in (0.0, 0.3, 0.8):
        choice = fastest_gossip(laplacian, gamma=gamma)
        assert choice.gamma == gamma
        others = [modulus_on(laplacian, a, gamma) for a in np.linspace(0.01, 4 / high, 400)]
        assert modulus_on(laplacian, *choice) <= min(others) + 1e-7


def test_parts_of_a_graph_have_the_pace_of_the_slowest() -> None:
    graph = mixing_graph(
        EdgeList(pairs=((0, 1), (2, 3), (3, 4))),
        "laplacian", seed=0, round_index=0, members=range(5),
    )  # fmt: skip
    # eigenvalues 2 of the pair, 1 and 3 of the path
    assert fastest_gossip(graph.laplacian()).alpha == pytest.approx(4 / (math.sqrt(3) + 1) ** 2)
    assert fastest_gossip(np.zeros((1, 1))) == (1, 0)
    assert fastest_gossip(np.zeros((3, 3)), gamma=0.3) == (1, 0.3)


def test_a_stable_choice_is_stable() -> None:
    assert stable_choice(PAIRS, "metropolis", 8, HeavyBallGossip(1, 0.9)) == (1, 0.6)
    assert stable_choice(PAIRS, "metropolis", 8, HeavyBallGossip(1, 0.25)) == (1, 0.2)
    # a step far too large: no momentum helps, a smaller step does
    ring = parse_topology("ring")
    for weights, gossip in (
        ("laplacian", HeavyBallGossip(2, 0)),
        ("metropolis", NesterovGossip(3, 0)),
    ):
        lazier = stable_choice(ring, weights, 8, gossip)
        assert type(lazier) is type(gossip) and lazier[0] < 0.6 * gossip[0]
    parts = EdgeList(pairs=((0, 1), (2, 3)))
    assert stable_choice(parts, "metropolis", 4, HeavyBallGossip(1, 0.5)) is None
    with pytest.raises(ConfigError, match="no smaller outer_momentum or outer_learning_rate helps"):
        check_agreement(parts, "metropolis", 4, NesterovGossip(0.7, 0.5))


def test_one_worker_agrees_with_itself() -> None:
    assert consensus_rate(PAIRS, "metropolis", 1, HeavyBallGossip(1, 0.9)) == 0
