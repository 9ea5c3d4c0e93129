"""Runs that differ in nothing but their seed, as one row of a table with their means.

A `SeedMean` has the interval of such a mean, and says whether two methods can be told apart.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

# Two-sided 95 % quantiles of Student's t, for 1 to 29 degrees of freedom.
_T95 = (
    12.706,
    4.303,
    3.182,
    2.776,
    2.571,
    2.447,
    2.365,
    2.306,
    2.262,
    2.228,
    2.201,
    2.179,
    2.160,
    2.145,
    2.131,
    2.120,
    2.110,
    2.101,
    2.093,
    2.086,
    2.080,
    2.074,
    2.069,
    2.064,
    2.060,
    2.056,
    2.052,
    2.048,
    2.045,
)
_NORMAL, _PER_FREEDOM = 1.960, 2.37  # beyond the table: _NORMAL + _PER_FREEDOM / freedom
Row = Mapping[str, Any]  # of one run: its summary with `failure` and, in a comparison, "label"


@dataclass(frozen=True)
class SeedMean:
    """A mean over seeds, and half the width of its 95 % interval (infinite with one seed)."""

    mean: float
    half: float

    @classmethod
    def of(cls, values: Sequence[float]) -> SeedMean:
        """Return the estimate from one value for each seed."""
        mean = sum(values) / len(values)
        if len(values) == 1 or not math.isfinite(mean):
            return cls(mean, math.inf)
        freedom = len(values) - 1
        quantile = _T95[freedom - 1] if freedom <= len(_T95) else _NORMAL + _PER_FREEDOM / freedom
        return cls(mean, quantile * statistics.stdev(values) / math.sqrt(len(values)))

    @classmethod
    def of_difference(cls, values: Sequence[float], others: Sequence[float]) -> SeedMean:
        """Return the estimate of `values - others`, which come from the same seeds in one order."""
        return cls.of([value - other for value, other in zip(values, others, strict=True)])

    def verdict(self, *, less_is_better: bool) -> str:
        """Return whether a difference is better, worse, or smaller than its interval."""
        if not abs(self.mean) > self.half:
            return "cannot be told apart"
        return "better" if (self.mean < 0) is less_is_better else "worse"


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
