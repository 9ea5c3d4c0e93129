"""Factored Gossip DiLoCo (arXiv:2606.22768): utilisation, and the order of its variants.

Two tables are about the disagreement in the runs of a contest: whether it follows the loss, and
which blocks cause it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossamer.lab.reproduce.findings import (
    ALONE,
    DATA_PARALLEL,
    DILOCO,
    OUTER,
    Contest,
    Findings,
    Order,
    PaperSetting,
    PublishedTable,
    Races,
    long_contest,
    rounded,
)
from gossamer.lab.reproduce.race import Entrant
from gossamer.lab.reproduce.tuned import Contender
from gossamer.methods import build_method
from gossamer.report.over_seeds import SeedMean
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.tasks.text import TextTask

Run = Mapping[str, Any]  # a row of the results

_NEIGHBOURS = 4  # measurements on each side that give the trend
# The published percentages give the ratio of a step's time to the payload, and not both: a step of
# 2.355 s with bf16 does as well.
PAPER = Timing(step_time=4.71, payload_dtype="fp32")
BANDWIDTHS = ("100Mbit/s", "200Mbit/s")

UTILISATION: dict[str, tuple[float | None, float | None]] = {  # percent at these bandwidths
    "diloco": (36, 53),
    "GlobalM1": (56, 100),
    "GlobalM1LocalM2": (36, 66),
    "GlobalM1LocalM2-subset": (45, None),
    "LocalM1M2": (49, 66),
}


def spikes(curve: Sequence[float]) -> NDArray[np.float64]:
    """Return the logarithm of each value over the mean of its neighbours, in the second half.

    In the first half all curves bend alike as the model learns, which would pass for a relation.
    """
    logs = np.log(np.asarray(curve[len(curve) // 2 :], dtype=np.float64))
    weights = np.ones(2 * _NEIGHBOURS + 1) / (2 * _NEIGHBOURS)
    weights[_NEIGHBOURS] = 0
    trend: NDArray[np.float64] = np.convolve(logs, weights, mode="valid")
    return np.subtract(logs[_NEIGHBOURS:-_NEIGHBOURS], trend, dtype=np.float64)


@dataclass(frozen=True)
class Disagreement:
    """Two tables from the fresh runs of a contest's first setting, as a table's `make`.

    Args:
        ranked: label of the method whose blocks are ranked.
    """

    contest: Contest
    ranked: str

    def __call__(self, order: Order) -> list[Findings]:
        """Return the tables, after simulating the missing runs."""
        comparison = self.contest.comparisons(order)[0]
        order.finish(comparison)
        apart: dict[str, Sequence[Run]] = {}
        for standing in comparison.standings():
            runs = [order.results[run] for run in comparison.fresh_runs(standing.label)]
            if all("sensitivity" in run for run in runs):
                apart[standing.label] = runs
        return [spikes_table(apart), blocks_table(self.ranked, apart.get(self.ranked, []))]


def spikes_table(methods: Mapping[str, Sequence[Run]]) -> Findings:
    """Return how closely two distances follow the loss, from the runs of each method."""
    rows = []
    for label, runs in methods.items():
        curves = [run["curves"] for run in runs]
        if len(curves[0]["eval_loss"]) < 8 * _NEIGHBOURS:  # too few for a correlation
            continue
        losses = [spikes(one["eval_loss"]) for one in curves]
        by_js, by_l2 = (
            [
                float(np.corrcoef(loss, spikes(one[name]))[0, 1])
                for loss, one in zip(losses, curves, strict=True)
            ]
            for name in ("js_distance", "consensus_l2")
        )
        largest = round(100 * max(float(loss.max()) for loss in losses), 1)
        verdict = SeedMean.of_difference(by_js, by_l2).verdict(less_is_better=False)
        ends = (
            np.mean([one[name][-1] for one in curves]) for name in ("js_distance", "consensus_l2")
        )
        means = (*rounded(SeedMean.of(by_js), 2), *rounded(SeedMean.of(by_l2), 2))
        rows.append((label, *(float(f"{end:.2g}") for end in ends), largest, *means, verdict))
    headings = ("method", "last JS", "last L2", "largest spike in %")
    remark = (
        f"A spike is a value's excess over its {2 * _NEIGHBOURS} neighbours, in the second half of "
        f"a run. r is the correlation of a distance's spikes with those of the loss; ± is half of "
        f"the 95 % interval over seeds."
    )
    correlations = ("r of JS", "±", "r of L2", "± of it", "JS is")
    title = "Spikes of the held-out loss, and of two distances between the workers"
    return Findings(title, (*headings, *correlations), tuple(rows), (remark,))


def blocks_table(label: str, runs: Sequence[Run]) -> Findings:
    """Return the blocks of the model, ranked by their sensitivity in a method's runs."""
    drops: dict[tuple[str, float], list[float]] = {}  # by name and share of the parameters
    for run in runs:
        for block in run["sensitivity"]["blocks"]:
            drop = 100 * block["drop"] / run["sensitivity"]["baseline_js"]
            drops.setdefault((block["name"], block["share"]), []).append(drop)
    ranked = sorted(drops, key=lambda block: -sum(drops[block]) / block[1])
    rows = tuple(
        (name, round(100 * share, 1), *rounded(SeedMean.of(drops[name, share]), 1))
        for name, share in ranked
    )
    return Findings(
        f"Fall of the JS distance if one block is averaged, at the end of {label}",
        ("block", "parameters in %", "fall in %", "±"),
        rows,
        ("The largest fall for each parameter is first, as `gossamer sensitivity` chooses.",),
    )


def utilisation(
    name: str,
    bandwidth: str,
    *,
    workers: int = 8,
    inner_steps: int = 100,
    rounds: int = 2,
    latency: str = "0ms",
    failure_probability: float = 0.0,
) -> float:
    """Return the utilisation in percent of a method that trains the paper's 1.5B model."""
    network = Network(bandwidth=bandwidth, latency=latency, failure_probability=failure_probability)
    result = simulate(
        method=build_method(name, {"inner_steps": inner_steps}),
        task=TextTask(model="llama-1.5b"),
        workers=workers,
        rounds=rounds,
        timing=PAPER,
        network=network,
        numerics="none",
    )
    return 100 * float(result.summary["utilization"])


def _utilisation_table(order: Order) -> list[Findings]:
    rows = []
    for name, published in {"data_parallel": (1, None), **UTILISATION}.items():
        inner_steps = 1 if name == "data_parallel" else 100  # all its steps are alike
        row: list[str | float | None] = [name]
        for bandwidth, paper in zip(BANDWIDTHS, published, strict=True):
            row += [round(utilisation(name, bandwidth, inner_steps=inner_steps), 1), paper]
        rows.append(tuple(row))
    columns = [heading for b in BANDWIDTHS for heading in (f"at {b}", f"paper at {b}")]
    remark = "The time of a step is fitted to the paper's percentages, one number for all of them."
    title = "Utilisation in percent: 1.5B parameters, 8 workers, H = 100"
    return [Findings(title, ("method", *columns), tuple(rows), (remark,))]


_LOSSY_ROUNDS = 30


def _failures_table(order: Order) -> list[Findings]:
    def lossy(name: str, share: float) -> float:
        bandwidth = BANDWIDTHS[0]
        found = utilisation(name, bandwidth, rounds=_LOSSY_ROUNDS, failure_probability=share)
        return round(found, 1)

    rows = tuple((name, lossy(name, 0), lossy(name, 0.05)) for name in UTILISATION)
    title = f"Utilisation in percent at {BANDWIDTHS[0]} where a worker's link fails"
    remark = f"{_LOSSY_ROUNDS} rounds of one seed. DiLoCo repeats a broken average."
    return [Findings(title, ("method", "never", "in 5 % of exchanges"), rows, (remark,))]


_GLOBAL_AND_LOCAL = Contender("GlobalM1LocalM2", "GlobalM1LocalM2", OUTER)
# 46 % of the recipe's parameters; the paper's subset is 43 % of its model.
_SUBSET = Contender("subset", "GlobalM1LocalM2-subset:mix2_subset=embedding+head+layers.0", OUTER)
_LOCAL = Contender("LocalM1M2", "LocalM1M2", OUTER)
_GLOBAL = Contender("GlobalM1", "GlobalM1", OUTER)
_VARIANTS = (_GLOBAL_AND_LOCAL, _SUBSET, _LOCAL, _GLOBAL)
_NO_MIX1 = Contender("without Mix1", "factored_gossip:mix1=none,mix2=pair", OUTER)
_PERPLEXITIES = {
    "DiLoCo": 18.65,
    "GlobalM1LocalM2": 18.80,
    "subset": 19.15,
    "LocalM1M2": 19.37,
    "GlobalM1": 19.42,
}
_ORDER = long_contest(
    PaperSetting(8, 30, _PERPLEXITIES, ("measure.every=1",)),  # a spike may last one round
    (DILOCO, *_VARIANTS, _NO_MIX1, ALONE),
)
# 30 steps take as long as the paper's 100, so the utilisations are those of its second column.
_SLOW_LINKS = {
    "Links of 200 Mbit/s and 1.5B parameters, at equal time": (
        "timing.parameters=1.5B",
        "timing.payload_dtype=fp32",
        "timing.step_time=15.7s",
        "network.bandwidth=200Mbit/s",
        "measure.every=4",
    )
}
# LocalM1M2 is left out: it has the utilisation of GlobalM1LocalM2, so equal steps compare the two.
_ENTRANTS = [Entrant(label) for label in ("GlobalM1LocalM2", "subset", "GlobalM1", ALONE.label)]

_SIXTEEN = PaperSetting(
    16,
    30,
    {"DiLoCo": 19.99, "LocalM1M2": 22.24, "data parallel": 17.22},
    ("train.batch_size=1",),  # as many tokens as with eight
)
# Five and ten times the usual round, as are the paper's H = 500 and H = 1000.
_LONG_ROUNDS = (PaperSetting(8, 150, {"DiLoCo": 22.67}), PaperSetting(8, 300, {"DiLoCo": 28.17}))

TABLES = (
    PublishedTable(
        "factored-gossip/utilisation",
        "share of the time in which workers train, on slow links",
        "10 seconds",
        _utilisation_table,
    ),
    PublishedTable(
        "factored-gossip/failures",
        "the same where links fail",
        "a minute or two",
        _failures_table,
    ),
    PublishedTable(
        "factored-gossip/order",
        "loss of the five variants, and without Mix1, at equal steps",
        "two hours",
        _ORDER,
    ),
    PublishedTable(
        "factored-gossip/equal-time",
        "their loss at equal time",
        "an hour after factored-gossip/order",
        Races(_ORDER, _SLOW_LINKS, _ENTRANTS),
    ),
    PublishedTable(
        "factored-gossip/many-workers",
        "loss with 16 workers beside DiLoCo and data parallel, at equal tokens",
        "an hour and a half",
        long_contest(_SIXTEEN, (DILOCO, _GLOBAL_AND_LOCAL, _LOCAL, DATA_PARALLEL)),
    ),
    PublishedTable(
        "factored-gossip/long-rounds",
        "loss with rounds five and ten times as long, at equal steps",
        "two hours",
        replace(_ORDER, settings=_LONG_ROUNDS, contenders=(DILOCO, _GLOBAL_AND_LOCAL, _GLOBAL)),
    ),
    PublishedTable(
        "factored-gossip/disagreement",
        "whether the JS distance follows spikes of the loss, and which blocks cause it",
        "no time after factored-gossip/order",
        Disagreement(_ORDER, "GlobalM1"),
    ),
)
