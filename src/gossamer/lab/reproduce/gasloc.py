"""GASLoC (arXiv:2606.11081v1): its random graphs, and its losses against the baselines'."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from gossamer.comm.mixing.topologies import mixing_graph, parse_topology
from gossamer.lab.reproduce.findings import (
    ALONE,
    DILOCO,
    OUTER,
    Findings,
    Order,
    PaperSetting,
    PublishedTable,
    Races,
    long_contest,
)
from gossamer.lab.reproduce.race import Entrant
from gossamer.lab.reproduce.tuned import Contender
from gossamer.methods import DiLoCo, GASLoC, Method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.tasks.toy import PureNoise

_GRAPHS = 500
_TIMED_ROUNDS = 20
_MEASURING_ROUNDS = 2  # until the workers know their links
_TOPOLOGIES = {"2-Peer": "random_ring", "1-Peer": "random_pairs"}
# Figure 3: the straggler's steps, by the graph and its link's percentage of the bandwidth.
_STRAGGLER_STEPS = {("2-Peer", 10): 1, ("2-Peer", 20): 15, ("1-Peer", 10): 15, ("1-Peer", 20): 30}


def _graphs_table(order: Order) -> list[Findings]:
    """Proposition 1 for the graphs that the methods really use.

    The paper's Laplacian is I - W for pairs and 3/4 (I - W) for the cycle, where W takes the plain
    means of its Algorithm 1.
    """
    workers = 8
    first = workers / (2 * (workers - 1))
    peers = {
        "1-Peer": ("random_pairs", 1.0, first),
        "2-Peer": ("random_ring", 0.75, 3 * workers / (8 * (workers - 1))),
    }
    projector = np.eye(workers) - 1 / workers
    rows: list[tuple[str | float | None, ...]] = []
    furthest = 0.0
    for label, (name, scale, squared) in peers.items():
        sums = np.zeros((2, workers, workers))
        for index in range(_GRAPHS):
            graph = mixing_graph(
                parse_topology(name),
                "metropolis",
                seed=0,
                round_index=index,
                members=range(workers),
            )
            laplacian = scale * graph.laplacian()
            sums += (laplacian, laplacian @ laplacian)
        row: list[str | float | None] = [label]
        for mean, paper in zip(sums / _GRAPHS, (first, squared), strict=True):
            row += [round(float(np.trace(mean)) / (workers - 1), 4), round(paper, 4)]
            furthest = max(furthest, float(np.abs(mean - paper * projector).max()))
        rows.append(tuple(row))
    headings = ("graph", "mean of L", "paper's L", "mean of L²", "paper's L²")
    title = f"Proposition 1: multiples of the projector on disagreement, M = {workers}"
    remark = (
        f"No entry of the means over {_GRAPHS} rounds is further than {furthest:.2f} from that."
    )
    return [Findings(title, headings, tuple(rows), (remark,))]


def _rounds_with_slow_link(method: Method, workers: int, percent: int) -> list[Mapping[str, Any]]:
    """Return the rounds' events in the setting of section 4.2, with steps of one second."""
    slow = {"worker": workers - 1, "bandwidth": f"{10 * percent}Mbit/s"}
    history = simulate(
        method=method,
        task=PureNoise(1000),
        workers=workers,
        rounds=_TIMED_ROUNDS,
        timing=Timing(step_time=1.0, parameters=93.75e6, payload_dtype="fp32"),
        network=Network(bandwidth="1Gbit/s", workers=[slow]),
        measure=Measure(every=0),
        numerics="none",
    ).history
    return [event for event in history if event["kind"] == "round"]


def _training_percent(method: Method, workers: int, percent: int) -> tuple[float, float]:
    """Return the percentage of time in training: from the second round on, and of the whole run."""
    rounds = _rounds_with_slow_link(method, workers, percent)
    trained_s = [event.get("local_steps", method.inner_steps) for event in rounds]
    first_s, last_s = rounds[0]["time_s"], rounds[-1]["time_s"]
    settled, whole = sum(trained_s[1:]) / (last_s - first_s), sum(trained_s) / last_s
    return round(100 * settled, 1), round(100 * whole, 1)


def _round_s(rounds: Sequence[Mapping[str, Any]]) -> float:
    """Return the mean time of the rounds after those that measure the links."""
    ends = [event["time_s"] for event in rounds[_MEASURING_ROUNDS - 1 :]]
    return round(float(np.diff(ends).mean()), 1)


def _local_steps_table(order: Order) -> list[Findings]:
    """The straggler's steps by the paper's rule, and the time of a round with both rules."""
    workers = 8
    most = 30
    rows: list[tuple[str | float | None, ...]] = []
    for (graph, percent), published in _STRAGGLER_STEPS.items():
        gasloc = partial(GASLoC, inner_steps=most, topology=_TOPOLOGIES[graph])
        methods = {rule: gasloc(local_steps=rule) for rule in ("equal", "by_link", "by_time")}
        runs = {
            name: _rounds_with_slow_link(method, workers, percent)
            for name, method in {"DiLoCo": DiLoCo(inner_steps=most), **methods}.items()
        }
        all_steps = workers * runs["by_link"][-1]["local_steps"]
        straggler_steps = round(all_steps - (workers - 1) * most)
        times = [_round_s(rounds) for rounds in runs.values()]
        rows.append((graph, f"{percent} %", straggler_steps, published, *times))
    headings = ("graph", "slow link", "straggler's steps", "paper's", *runs)
    title = f"One slow link among {workers}: steps with by_link, and seconds of a round"
    remark = (
        f"H = {most} steps of 1 s, rounds {_MEASURING_ROUNDS + 1} to {_TIMED_ROUNDS}. The time of "
        f"an exchange and round_budget are fitted to the paper's steps."
    )
    return [Findings(title, headings, tuple(rows), (remark,))]


def _straggler_table(order: Order) -> list[Findings]:
    """The time in training with one slow link, in the setting of section 4.2."""
    rows: list[tuple[str | float | None, ...]] = []
    for workers, percent in ((4, 10), (8, 10), (8, 20), (8, 2)):
        row = [_training_percent(DiLoCo(inner_steps=30), workers, percent)[1]]
        for topology in _TOPOLOGIES.values():
            method = GASLoC(inner_steps=30, topology=topology, local_steps="by_time")
            row += _training_percent(method, workers, percent)
        rows.append((workers, f"{percent} %", *row))
    headings = ("workers", "slow link", "DiLoCo", "2-Peer", "2-Peer, all", "1-Peer", "1-Peer, all")
    remark = f'From the second round on; "all": over all {_TIMED_ROUNDS} rounds.'
    title = "Time in training with one slow link and by_time, %"
    return [Findings(title, headings, tuple(rows), (remark,))]


_TWO_PEERS = Contender("GASLoC 2-Peer", "gasloc", OUTER)
_ONE_PEER = Contender("GASLoC 1-Peer", "gasloc:topology=random_pairs", OUTER)
# Its outer step acts on the disagreement alone, so DiLoCo's settings do not suit it.
_OF_DISAGREEMENT = (
    ("", 1),
    ("outer_learning_rate=0.8,outer_momentum=0.5", 0),
    ("outer_learning_rate=0.5,outer_momentum=0.2", 0),
)
_LOSSES = {"DiLoCo": 3.30, "GASLoC 2-Peer": 3.32, "GASLoC 1-Peer": 3.34, "Local-DAdam 2-Peer": 3.48}
_SETTING = PaperSetting(8, 30, _LOSSES)
_MAIN = (DILOCO, _TWO_PEERS, _ONE_PEER, ALONE)
_LOCAL_DADAM = Contender("Local-DAdam 2-Peer", "local_dadam", _OF_DISAGREEMENT)

# As in section 4.2, where the model takes the time of three steps over a link of 1 Gbit/s.
_SLOW_LINKS = {
    f"One of eight links at {percent} % of the rate, at equal time": (
        "timing.parameters=93750000",
        "timing.payload_dtype=fp32",
        "network.bandwidth=1Gbit/s",
        f'network.workers=[{{worker=7,bandwidth="{10 * percent}Mbit/s"}}]',
    )
    for percent in (10, 20)
}
_BOTH_RULES = (
    *(
        Entrant(f"{tuned.label}, {rule}", tuned.label, (f"method.local_steps={rule}",))
        for rule in ("by_link", "by_time")
        for tuned in (_TWO_PEERS, _ONE_PEER)
    ),
    Entrant(ALONE.label),
)

_DECENTRALISED = (
    _TWO_PEERS,
    Contender("DAdam 2-Peer", "dadam"),
    _ONE_PEER,
    Contender("GASLoC ring", "gasloc:topology=ring", OUTER),
    Contender("D-SGD 2-Peer", "dsgd:topology=random_ring"),
    Contender("SGP", "sgp"),
)
_ONE_STEP_LOSSES = {
    "GASLoC 2-Peer": 3.19,
    "GASLoC 1-Peer": 3.20,
    "GASLoC ring": 3.40,
    "DAdam 2-Peer": 3.25,
}
_ONE_STEP = PaperSetting(8, 1, _ONE_STEP_LOSSES, ("measure.every=0",))

TABLES = (
    PublishedTable(
        "gasloc/graphs", "mean Laplacians of the random graphs", "5 seconds", _graphs_table
    ),
    PublishedTable(
        "gasloc/local-steps",
        "steps behind a slow link, and the time of a round",
        "15 seconds",
        _local_steps_table,
    ),
    PublishedTable(
        "gasloc/straggler", "time in training with one slow link", "10 seconds", _straggler_table
    ),
    PublishedTable(
        "gasloc/slow-link",
        "loss beside DiLoCo at equal time with one slow link, by the paper's rule and by ours",
        "three hours",
        Races(long_contest(_SETTING, _MAIN), _SLOW_LINKS, _BOTH_RULES),
    ),
    PublishedTable(
        "gasloc/many-steps",
        "loss with H = 30 beside DiLoCo and Local-DAdam, at equal steps",
        "20 minutes after gasloc/slow-link",
        long_contest(_SETTING, (*_MAIN, _LOCAL_DADAM)),
    ),
    PublishedTable(
        "gasloc/one-step",
        "loss with H = 1 beside other decentralised methods",
        "five hours",
        long_contest(_ONE_STEP, _DECENTRALISED),
    ),
)
