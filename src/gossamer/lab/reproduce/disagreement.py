"""Disagreement in the runs of a contest: whether it follows the loss, and which blocks cause it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossamer.lab.reproduce.findings import Contest, Findings, Order, rounded
from gossamer.report.statistics import SeedMean

Run = Mapping[str, Any]  # a row of the results

_NEIGHBOURS = 4  # measurements on each side that give the trend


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
