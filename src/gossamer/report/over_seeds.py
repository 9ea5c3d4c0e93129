"""Runs that differ in nothing but their seed, as one row of a table with their means."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from gossamer.report.statistics import SeedMean

Row = Mapping[str, Any]  # of one run: its summary with `failure` and, in a comparison, "label"


def over_seeds(groups: Sequence[Sequence[Row]]) -> list[dict[str, Any]]:
    """Return one row for each group of runs that differ in nothing but their seed.

    Where no group has several seeds these are the runs' own rows. Else the numbers are means over
    the runs that have not failed, and each row has also

    seeds              how many runs it stands for
    eval_loss_half     half of the 95 % interval of the mean eval loss
    above_lowest       its difference to the lowest mean, taken seed by seed where both have them
    above_lowest_half  half of the interval of that difference
    verdict            "lowest", "worse", or "cannot be told apart" from the lowest
    """
    by_seed = [{row.get("seed"): row for row in group} for group in groups]
    if all(len(runs) == 1 for runs in by_seed):
        return [dict(row) for group in groups for row in group]
    losses = [_losses(runs) for runs in by_seed]
    means = [SeedMean.of(list(found.values())) if found else None for found in losses]
    lowest = min((m.mean for m in means if m is not None), default=math.nan)
    best = next((i for i, m in enumerate(means) if m is not None and m.mean == lowest), None)
    rows = []
    for index, (runs, found, mean) in enumerate(zip(by_seed, losses, means, strict=True)):
        row = _mean_row(list(runs.values()))
        row |= {"seeds": len(runs), "eval_loss_half": _finite(mean.half) if mean else None}
        row |= dict.fromkeys(("above_lowest", "above_lowest_half", "verdict"))
        if len(by_seed) == 1:  # seeds are no methods that are compared after equal time
            row |= dict.fromkeys(("equal_time_s", "equal_time_eval_loss"))
        if index == best:
            row["verdict"] = "lowest"
        elif mean is not None and best is not None:
            above = _difference(found, losses[best])
            row["above_lowest"] = above.mean
            row["above_lowest_half"] = _finite(above.half)
            row["verdict"] = above.verdict(less_is_better=True)
        rows.append(row)
    return rows


def words_over_seeds(rows: Sequence[Row]) -> list[str]:
    """Return the findings in rows of `over_seeds` as sentences."""
    by_verdict: dict[str | None, list[str]] = {}
    for row in rows:
        by_verdict.setdefault(row["verdict"], []).append(str(row["label"]))
    words = []
    if len(rows) > 1 and (lowest := by_verdict.get("lowest")):
        words.append(f"{lowest[0]} has the lowest mean eval loss.")
        if alike := by_verdict.get("cannot be told apart"):
            words.append(f"Cannot be told apart from it: {', '.join(alike)}.")
    return [*words, "± is half of the 95 % interval over seeds."]


def _losses(runs: Mapping[Any, Row]) -> dict[Any, float]:
    """Return the eval loss by seed, of the runs that have one and have not failed."""
    return {
        seed: row["eval_loss"]
        for seed, row in runs.items()
        if row.get("failure") is None and row.get("eval_loss") is not None
    }


def _difference(values: Mapping[Any, float], others: Mapping[Any, float]) -> SeedMean:
    """Return the estimate of `values - others`: in pairs, where two seeds or more are in both."""
    common = [seed for seed in values if seed in others]
    if len(common) > 1:
        return SeedMean.of_difference([values[s] for s in common], [others[s] for s in common])
    one, other = SeedMean.of(list(values.values())), SeedMean.of(list(others.values()))
    return SeedMean(one.mean - other.mean, math.hypot(one.half, other.half))


def _mean_row(runs: Sequence[Row]) -> dict[str, Any]:
    """Return what the runs have in common, and means of numbers in which they differ."""
    failed = [row["failure"] for row in runs if row.get("failure") is not None]
    sound = [row for row in runs if row.get("failure") is None] or runs
    row = {key: _mean([run.get(key) for run in sound]) for key in sound[0]}
    if failed:
        row["failure"] = f"{len(failed)} of {len(runs)} seeds, such as: {failed[0]}"
    return row | {"seed": None}


def _mean(values: Sequence[Any]) -> Any:
    if all(value == values[0] for value in values):
        return values[0]
    if all(isinstance(value, Mapping) for value in values):
        keys = dict.fromkeys(key for value in values for key in value)
        return {key: _mean([value.get(key) for value in values]) for key in keys}
    numbers = [value for value in values if isinstance(value, int | float)]
    return sum(numbers) / len(numbers) if len(numbers) == len(values) else None


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
