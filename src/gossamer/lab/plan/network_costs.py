"""What distance and the relay cost a run: its time against that in a network without them."""

import math
from dataclasses import dataclass
from itertools import permutations
from typing import Literal

from gossamer.lab.plan.estimate import RunEstimate, estimate
from gossamer.lab.plan.links import changed
from gossamer.lab.plan.question import Question
from gossamer.sim.network.flow import RATE_PER_BYTE_PER_S
from gossamer.sim.network.paths import SimPaths, tolerated_loss
from gossamer.sim.network.settings import Network

Cause = Literal["distance", "relay"]


def causes_in(question: Question) -> list[Cause]:
    """Return what may cost time in a question's network."""
    network = question.links(num_syncers=1)
    is_relayed = bool(network.relayed_pairs())
    delays = [network.latency, *(link.latency for link in network.workers)]
    delays += [link.latency or link.startup for link in network.pairs]
    if is_relayed and network.relay is not None:
        delays.append(network.relay.latency)
    found: dict[Cause, bool] = {"distance": any(delays), "relay": is_relayed}
    return [cause for cause, is_there in found.items() if is_there]


def share_of(asked: tuple[Question, RunEstimate, Cause]) -> float:
    """Return the share of a run's time that it would save without a cause."""
    question, found, cause = asked
    change = _without_distance if cause == "distance" else _without_relay
    other = estimate(found.applied_to(question), found.method, change=change)
    if max(found.equal_loss_time_s, other.equal_loss_time_s) < math.inf:  # merges may be rarer
        return max(0.0, 1 - other.equal_loss_time_s / found.equal_loss_time_s)
    return max(0.0, 1 - other.time_s / found.time_s)


def _without_distance(network: Network) -> Network:
    return with_latency(network, 0.0)


def with_latency(network: Network, latency_s: float) -> Network:
    """Return the network with one latency on all paths.

    Measured rates stay, as those of the links are unknown.
    """
    far = {"latency", "startup"}
    values = {
        "latency": latency_s,
        "workers": [link.model_dump(exclude=far) for link in network.workers],
        "pairs": [link.model_dump(exclude=far) for link in network.pairs],
        "relay": None if network.relay is None else network.relay.model_dump(exclude=far),
    }
    return changed(network, values)


def _without_relay(network: Network) -> Network:
    """Return the network in which all can dial each other; measured pairs keep their distance."""
    of_relay = {"relayed", "bandwidth", "limit"}
    pairs = [link.model_dump(exclude=of_relay) if link.relayed else link for link in network.pairs]
    return changed(network, {"pairs": pairs, "outbound_only": None, "relay": None})


@dataclass(frozen=True, slots=True)
class LossRisk:
    """A path between two sites, and the share of lost packets above which its rate falls."""

    source: int
    destination: int
    round_trip_s: float
    tolerated_loss: float


def largest_loss_risk(question: Question) -> LossRisk | None:
    """Return the path that tolerates the least loss, of those with latency that no probe judged."""
    network = question.links()
    paths = SimPaths(network, question.num_sites)
    judged = {pair for link in network.pairs if link.limit for pair in link.directions()}
    risks = []
    for pair in permutations(range(question.num_sites), 2):
        path = paths[pair]
        if path.latency_ns and pair not in judged:
            round_trip_s = 2 * path.latency_ns / 1e9
            rate = path.rate / RATE_PER_BYTE_PER_S
            loss = tolerated_loss(rate, network.connections or 1, round_trip_s)
            risks.append(LossRisk(*pair, round_trip_s, loss))
    return min(risks, key=lambda risk: risk.tolerated_loss, default=None)
