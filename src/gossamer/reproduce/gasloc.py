"""GASLoC (arXiv:2606.11081v1): its random graphs, and its losses against the baselines'."""

from __future__ import annotations

import numpy as np

from gossamer.measure.settings import Measure
from gossamer.methods import DiLoCo, GASLoC, Method
from gossamer.mixing.topologies import mixing_graph, parse_topology
from gossamer.reproduce.findings import (
    Findings,
    Order,
    PaperSetting,
    PublishedTable,
    Races,
    long_contest,
)
from gossamer.reproduce.race import Entrant
from gossamer.reproduce.text import ALONE, DILOCO, OUTER
from gossamer.reproduce.tuned import Contender
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.tasks.toy import PureNoise

_GRAPHS = 500
_TIMED_ROUNDS = 20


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


def _training_percent(method: Method, workers: int, percent: int) -> tuple[float, float]:
    """Return the percentage of time in training: from the second round on, and of the whole run."""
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
    rounds = [event for event in history if event["kind"] == "round"]
    trained_s = [event.get("local_steps", method.inner_steps) for event in rounds]
    first_s, last_s = rounds[0]["time_s"], rounds[-1]["time_s"]
    settled, whole = sum(trained_s[1:]) / (last_s - first_s), sum(trained_s) / last_s
    return round(100 * settled, 1), round(100 * whole, 1)


def _straggler_table(order: Order) -> list[Findings]:
    """The time in training with one slow link, in the setting of section 4.2."""
    rows: list[tuple[str | float | None, ...]] = []
    for workers, percent in ((4, 10), (8, 10), (8, 20), (8, 2)):
        row = [_training_percent(DiLoCo(inner_steps=30), workers, percent)[1]]
        for topology in ("random_ring", "random_pairs"):
            method = GASLoC(inner_steps=30, topology=topology, local_steps="by_time")
            row += _training_percent(method, workers, percent)
        rows.append((workers, f"{percent} %", *row))
    headings = ("workers", "slow link", "DiLoCo", "2-Peer", "2-Peer, all", "1-Peer", "1-Peer, all")
    remark = f'From the second round on; "all": over all {_TIMED_ROUNDS} rounds.'
    return [Findings("Time in training with one slow link, %", headings, tuple(rows), (remark,))]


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
_BY_TIME = (
    Entrant(_TWO_PEERS.label, changes=("method.local_steps=by_time",)),
    Entrant(_ONE_PEER.label, changes=("method.local_steps=by_time",)),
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
        "gasloc/straggler", "time in training with one slow link", "10 seconds", _straggler_table
    ),
    PublishedTable(
        "gasloc/slow-link",
        "loss beside DiLoCo at equal time, where one link has 10 or 20 % of the rate",
        "two hours",
        Races(long_contest(_SETTING, _MAIN), _SLOW_LINKS, _BY_TIME),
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
