"""Decoupled DiLoCo's syncer: the time of a cycle, in which each fragment is merged once.

Learners never wait, so slow links or few cores cost no training time. They make merges rarer, which
costs tokens. A cycle lasts as long as its busiest link needs; a simulation shows the same, but only
after many rounds.
"""

import math
from collections import defaultdict
from dataclasses import dataclass
from statistics import median_low
from typing import NamedTuple

from gossamer.comm.codec.partial.formats import RANK_MAX, SLICES_MAX
from gossamer.comm.coding import Encoding
from gossamer.decoupled.costs import FRAGMENT_S, MergeCosts, partial_costs, syncer_threads
from gossamer.decoupled.default.merge_policy import OPEN_SHARE, open_values_max
from gossamer.decoupled.merging.interval import merge_interval
from gossamer.decoupled.merging.last_merge import deserves_precision, is_worth_waiting
from gossamer.decoupled.merging.sizes import budget_for, fitting_size, time_of_a_rank
from gossamer.lab.plan.question import PlannedSite, Question
from gossamer.lab.plan.rank_costs import CPU_COPIES_S_PER_PARAMETER
from gossamer.methods.auto_outer import resolve_outer
from gossamer.methods.base import Method
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo
from gossamer.sim.network.flow import RATE_PER_BYTE_PER_S
from gossamer.sim.network.paths import SimPaths
from gossamer.sim.network.settings import Network

_AWAITED_ROUNDS = 2  # for a slow answer, once half have come (`decoupled.default.merge_policy`)


@dataclass(frozen=True, slots=True)
class MergeCycle:
    """One merge of the whole model.

    Args:
        time_s: the shortest duration that the links, the pulls and the cores allow.
        kept: the share of the tokens from learners whose answers come in time.
        last_s: the duration of the last merge, for which the sites wait.
        last_size: the size of its payloads, as a multiple of the usual one.
        size: that of a partial merge, if such share the cycle's time and bytes; else 1.
    """

    time_s: float
    kept: float
    last_s: float
    last_size: float
    size: float = 1.0


def num_fragments(question: Question, method: Method) -> int:
    """Return the number of merges in a cycle."""
    if isinstance(method, DecoupledDiLoCo):
        return method.num_fragments(question.num_trained)
    return 1


def open_share(question: Question, method: Method) -> float:
    """Return the largest share of the model that is in open pulls at once."""
    values = question.num_trained
    count = num_fragments(question, method)
    width = max(1.0, question.payload_bytes / values)  # a precise answer has to fit
    further = open_values_max(values / method.num_syncers, question.num_sites, width)
    open_at_a_syncer = 1 + further * count // values
    return min(1.0, method.num_syncers * open_at_a_syncer / count)


def _num_rounds(question: Question, method: Method) -> int:
    return math.ceil(question.num_steps / method.inner_steps)


def resolved(question: Question, method: Method) -> Method:
    """Return a method with the outer step, and so the codec, that the run's length gives it."""
    return resolve_outer(method, question.num_sites, _num_rounds(question, method))


def wanted_interval(question: Question, method: Method, step_s: float) -> int:
    """Return the steps between two merges, if the links and the syncers' cores allow it."""
    if not resolved(question, method).merges_often(question.num_sites):
        return method.inner_steps
    cost_s = max(training_lost_s(question, method, site, size=1) for site in question.sites)
    num_rounds = _num_rounds(question, method)
    return merge_interval(method.inner_steps, num_rounds, cost_s / step_s)


def syncer_shares(question: Question, method: Method) -> list[float]:
    """Return each syncer's share of the model; they differ if tensors stay whole."""
    count = method.num_syncers
    layout = question.model().layout
    if count == 1 or question.is_partly_frozen:  # the layout is not that of the adapters
        return [1 / count] * count
    shares = (method.syncer_share(layout, index) for index in range(count))
    return [share.numel / layout.numel for share in shares if share is not None]


class CpuTimes(NamedTuple):
    """The seconds for which one merge keeps the busiest syncer and the busiest site computing."""

    syncer_s: float
    site_s: float


def cpu_times(question: Question, method: Method, *, is_partial: bool = False) -> CpuTimes:
    """Return the durations of a merge's arithmetic, on the cores and GPUs that it really uses."""
    is_sharded = all(site.num_gpus > 1 for site in question.sites)

    def of_merge(dense: MergeCosts) -> MergeCosts:
        if not is_partial:
            return dense
        return partial_costs(dense, RANK_MAX, SLICES_MAX, is_sharded=is_sharded)

    def site_s(site: PlannedSite) -> float:
        costs = of_merge(question.site_work(site).costs(question.merge_costs()))
        return costs.learner_s(question.num_trained) / site.num_gpus

    largest_share = max(syncer_shares(question, method)) * question.num_trained
    syncer_cpu_s = of_merge(question.merge_costs()).syncer_s(largest_share, question.num_sites)
    return CpuTimes(
        syncer_s=syncer_cpu_s / syncer_threads(question.syncer_cores),
        site_s=max(map(site_s, question.sites)),
    )


def training_lost_s(question: Question, method: Method, site: PlannedSite, size: float) -> float:
    """Return the training time that a merge of this size costs a site.

    On few cores that is all the CPU time of the merge on its host, whichever thread spends it.
    """
    count = num_fragments(question, method)
    pause_s = question.merge_pause_s(site, count)
    if site.cores is None:
        return pause_s
    costs = question.merge_costs()
    if size < 1:
        costs = partial_costs(costs, RANK_MAX, SLICES_MAX)
    values = question.num_trained
    loop_s = CPU_COPIES_S_PER_PARAMETER * values + count * FRAGMENT_S
    beside_s = costs.learner_s(values) + costs.handling_s(values, question.num_sites)
    return max(pause_s, (loop_s + beside_s) / site.cores)


def _syncer_hosts(question: Question, method: Method) -> list[int]:
    """Return the peer whose link each syncer uses: a site, or the syncer's own machine."""
    if method.spreads_syncers:
        return list(range(question.num_sites))
    home = question.syncer_site()
    return [question.num_sites if home is None else home]


def _transfer_times(
    question: Question, method: Method, network: Network, merges: float
) -> dict[int, float]:
    """Return the seconds of a cycle's transfers, for each site that has a syncer elsewhere.

    Args:
        merges: those of one syncer in a cycle; each costs a round trip.
    """
    sites = question.num_sites
    hosts = _syncer_hosts(question, method)
    parts = dict(zip(hosts, syncer_shares(question, method), strict=True))
    paths = SimPaths(network, sites + 1)
    ways = {(m, s): (paths[m, s], paths[s, m]) for m in range(sites) for s in hosts if m != s}
    busy_s = defaultdict[int, float](float)
    size = question.payload_bytes * RATE_PER_BYTE_PER_S
    for (_, host), (up, down) in ways.items():
        for link in up.links + down.links:
            busy_s[link] += size * parts[host] / paths.capacity[link]
    times = defaultdict[int, float](float)
    for (site, _), (up, down) in ways.items():
        busiest_s = max(busy_s[link] for link in up.links + down.links)
        round_trips_s = merges * (up.latency_ns + down.latency_ns) / 1e9
        times[site] = max(times[site], busiest_s + round_trips_s)
    return times


def _pulls_s(transfer_s: float, step_s: float, opened: float) -> float:
    """Return the cycle that the pulls allow, if only the share `opened` is awaited at once.

    A pull is answered when a step ends. The answers share the link, and so arrive together. If that
    takes over a step, the next pulls miss its end, and the link idles until the following one. On
    still slower links the syncer staggers its pulls, which keeps the link busy.
    """
    misses_step = opened * transfer_s > step_s
    steps_of_pull = 2 if misses_step else 1
    return steps_of_pull * step_s / opened


def _partial_size(question: Question, method: Method, transfer_s: float, step_s: float) -> float:
    """Return a merge's size as a share of a dense one, as `gossamer.decoupled.merging.sizes`."""
    if question.is_partly_frozen:  # adapters stay dense
        return 1.0
    size, _ = budget_for(
        wanted_steps=wanted_interval(question, method, step_s),
        step_s=step_s,
        dense_s=transfer_s,
        rank_s=time_of_a_rank(max(cpu_times(question, method, is_partial=True)), RANK_MAX),
    )
    return fitting_size(size)


def merge_cycle(
    question: Question, method: Method, network: Network, round_s: float, encoding: Encoding
) -> MergeCycle:
    """Return the cycle of syncers that share the links of their sites, or of the coordinator's.

    Args:
        encoding: that of the planned run, as `method` has no codec.
    """
    usual_width, precise_width = encoding.answer_widths()
    precise_size = precise_width / usual_width
    merges = num_fragments(question, method) / len(_syncer_hosts(question, method))
    times = _transfer_times(question, method, network, merges)
    awaited_s = median_low(times.values()) + _AWAITED_ROUNDS * round_s
    shares = question.shares()
    arithmetic_s = max(cpu_times(question, method))
    step_s = round_s / method.inner_steps
    opened = open_share(question, method)
    wanted = wanted_interval(question, method, step_s)
    if wanted < method.inner_steps:
        open_fragments = math.floor(OPEN_SHARE * merges) + 1
        opened = min(opened, open_fragments / merges)
    transfer_s = max(times.values())
    cycle_s = max(arithmetic_s, transfer_s, _pulls_s(transfer_s, step_s, opened))
    steps = max(wanted, round(cycle_s / step_s))
    is_precise = deserves_precision(
        steps, usual_steps=steps, wanted_steps=wanted, run_steps=math.ceil(question.num_steps)
    )
    is_quick = is_worth_waiting(
        steps,
        step_s=step_s,
        transfer_s=transfer_s,
        size_ratio=precise_size,
        is_measured=encoding.has_partial_merges and not question.lora,
    )
    last_size = precise_size if is_precise and is_quick else 1.0
    size = 1.0
    if encoding.has_partial_merges:
        size = _partial_size(question, method, transfer_s, step_s)
    return MergeCycle(
        time_s=cycle_s,
        kept=1 - sum(shares[site] for site, time_s in times.items() if time_s > awaited_s),
        # The last open fragments come down after all have gone up.
        last_s=max(arithmetic_s, last_size * transfer_s) * (1 + opened),
        last_size=last_size,
        size=size,
    )
