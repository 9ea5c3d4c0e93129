"""The arithmetic of `train.data_weights`: weights of averages and of gossip on a graph.

A worker's change grows with its steps. So its data gets the share p_i of the objective if its
change counts by w_i ~ p_i / steps_i (FedNova, arXiv:2007.07481). Every mix here is convex: a change
that is scaled up by M w_i would overshoot in a mix with few peers.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from gossamer.comm.mixing.graphs import MixingGraph


def normalised(weights: Sequence[float]) -> list[float]:
    """Return weights with the sum 1; equal ones if all are 0."""
    total = sum(weights)
    return [weight / total if total else 1 / len(weights) for weight in weights]


def shares_among(shares: Sequence[float] | None, workers: Iterable[int]) -> list[float] | None:
    """Return the shares that some workers have among themselves; None without shares."""
    return None if shares is None else normalised([shares[worker] for worker in workers])


def change_weights(shares: Sequence[float], steps: Mapping[int, int]) -> dict[int, float]:
    """Return w_i with the sum 1, for the workers that have taken these `steps` (1 or more)."""
    weights = normalised([shares[worker] / count for worker, count in steps.items()])
    return dict(zip(steps, weights, strict=True))


class GossipRow(NamedTuple):
    """One worker's part in a round of gossip.

    Args:
        neighbours: (peer, W_ij), sorted by peer.
        scale: factor on the worker's own change before the mix; at most 1.
        masses: m by worker, with m_i W_ij = m_j W_ji, so that the mix conserves sum m_i x_i. A
            change thus counts by its mass times its scale. None: all are equal.
    """

    neighbours: Sequence[tuple[int, float]]
    scale: float = 1.0
    masses: Mapping[int, float] | None = None


def weighted_row(graph: MixingGraph, worker: int, weights: Mapping[int, float]) -> GossipRow:
    """Return a worker's row of a mix in which the members' changes count by `weights` (sum 1).

    A complete graph takes the weighted mean. On any other, weighted means would let light workers
    cut heavy ones off from each other, and an outer momentum makes rare meetings overshoot. There
    each edge carries as much as without weights: a worker above the mean weight moves less towards
    its peers, and one below it scales its own change down.
    """
    count, neighbours = len(graph.members), graph.neighbours(worker)
    if 2 * len(graph.edges) == count * (count - 1):
        return GossipRow([(peer, weights[peer]) for peer, _ in neighbours], 1.0, weights)
    masses = {member: max(1.0, count * weight) for member, weight in weights.items()}
    scale = min(1.0, count * weights[worker])
    return GossipRow(graph.neighbours(worker, 1 / masses[worker]), scale, masses)


def hastings_row(
    shares: Sequence[float], worker: int, neighbours: Sequence[tuple[int, float]]
) -> list[tuple[int, float]]:
    """Return the Metropolis-Hastings row for a symmetric one: its mix conserves sum p_i x_i."""
    own = shares[worker]
    return [(j, w * shares[j] / own if shares[j] < own else w) for j, w in neighbours]
