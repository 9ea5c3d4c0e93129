"""Means over seeds, their intervals, and whether two methods can be told apart."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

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
