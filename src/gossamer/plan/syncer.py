"""Decoupled DiLoCo's syncer: the time of a cycle, in which each fragment is merged once.

Learners never wait, so slow links or few cores cost no training time. They make merges rarer, which
costs tokens. A cycle lasts as long as its busiest link needs; a simulation shows the same, but only
after many rounds.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from statistics import median_low

from gossamer.methods.base import Method
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo
from gossamer.plan.question import Question
from gossamer.plan.rank_costs import syncer_cpu_s
from gossamer.sim.network.flow import RATE_PER_BYTE_PER_S
from gossamer.sim.network.paths import SimPaths
from gossamer.sim.network.settings import Network

_AWAITED_ROUNDS = 2  # for a slow answer, once half have come (`comm.syncers.overlap`)


@dataclass(frozen=True, slots=True)
class MergeCycle:
    """One merge of the whole model.

    Args:
        time_s: the shortest duration that the links and the syncer's cores allow.
        kept: the share of the tokens from learners whose answers come in time.
    """

    time_s: float
    kept: float


def num_fragments(question: Question, method: Method) -> int:
    """Return the number of merges in a cycle."""
    return method.num_fragments(question.num_trained) if isinstance(method, DecoupledDiLoCo) else 1


def merge_cycle(question: Question, method: Method, network: Network, round_s: float) -> MergeCycle:
    """Return the cycle of a syncer that runs beside the coordinator, and shares its site's link."""
    sites = question.num_sites
    home = question.syncer_site()
    syncer = sites if home is None else home
    paths = SimPaths(network, sites + 1)
    ways = {m: (paths[m, syncer], paths[syncer, m]) for m in range(sites) if m != home}
    uses = Counter(link for both in ways.values() for path in both for link in path.links)
    size = question.payload_bytes * RATE_PER_BYTE_PER_S
    times = {
        site: max(size * uses[link] / paths.capacity[link] for link in up.links + down.links)
        + num_fragments(question, method) * (up.latency_ns + down.latency_ns) / 1e9
        for site, (up, down) in ways.items()
    }
    awaited_s = median_low(times.values()) + _AWAITED_ROUNDS * round_s
    shares = question.shares()
    arithmetic_s = syncer_cpu_s(question.num_trained, sites) / question.syncer_cores
    return MergeCycle(
        time_s=max(arithmetic_s, *times.values()),
        kept=1 - sum(shares[site] for site, time_s in times.items() if time_s > awaited_s),
    )
