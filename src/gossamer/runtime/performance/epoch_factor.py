"""The factor on the epochs with which the default method reaches one machine's loss.

Plans and runs share this model. It is fitted to simulated runs of tiny models on equal sites that
divide the program's batch. `benchmarks/same_model/epochs.py fit` prints `FIT` and `MEASURED`.
A run's length is no part of it, as 600 and 2,400 steps have needed about the same factor.
"""

import math
from dataclasses import dataclass
from typing import Literal, NamedTuple

from gossamer.core.units import Range

Kind = Literal["fine-tuning", "from scratch"]
KINDS: tuple[Kind, ...] = ("fine-tuning", "from scratch")

_REACH = 2  # the model is trusted up to this factor beyond the measured runs, except in sites
_ERROR_MAX = 1.25  # the ends of a range lie at most this factor from the fitted value
_SEED_ERROR = 1.05


@dataclass(frozen=True, kw_only=True)
class MergePattern:
    """The properties of a run from which its factor follows.

    Args:
        steps: the optimizer steps of each site, without further epochs.
        interval: the steps between two merges.
        size: the bytes of a merge, as a share of a dense one's.
    """

    sites: int
    steps: float
    interval: float
    size: float


class Fit(NamedTuple):
    """The model's parameters.

    Args:
        fine_tuning, from_scratch: the factor less 1, for four sites with a dense merge every 12
            steps.
        by_sites, by_interval: the exponents with which that excess changes.
        by_size: its relative growth with each further partial merge that a dense one is cut into.
    """

    fine_tuning: float
    from_scratch: float
    by_sites: float
    by_interval: float
    by_size: float

    def factor(self, pattern: MergePattern, kind: Kind) -> float:
        """Return the likeliest factor."""
        excess = self.fine_tuning if kind == "fine-tuning" else self.from_scratch
        excess *= math.pow((pattern.sites - 1) / 3, self.by_sites)
        excess *= math.pow(pattern.interval / 12, self.by_interval)
        excess *= 1 + self.by_size * (1 / pattern.size - 1)
        return 1 + excess

    def factors(self, pattern: MergePattern, kind: Kind) -> Range:
        """Return the range around the likeliest factor, which is narrower close to 1."""
        factor = self.factor(pattern, kind)
        error = min(_ERROR_MAX, _SEED_ERROR * factor)
        return Range(max(1.0, factor / error), factor * error)


class Extent(NamedTuple):
    """The extremes of the measured runs."""

    sites_most: int
    steps_least: int
    steps_most: int
    interval_most: int
    size_least: float


FIT = Fit(fine_tuning=0.38, from_scratch=0.39, by_sites=0.46, by_interval=0.97, by_size=0.12)
MEASURED = Extent(
    sites_most=8, steps_least=150, steps_most=2400, interval_most=18, size_least=0.039
)


def why_unknown(pattern: MergePattern) -> str | None:
    """Return what puts a run outside the evidence; None if nothing does."""
    if pattern.sites > MEASURED.sites_most:
        return f"no measured run has over {MEASURED.sites_most} sites"
    if pattern.steps > _REACH * MEASURED.steps_most:
        return f"no measured run has over {MEASURED.steps_most:,} steps"
    if pattern.steps < MEASURED.steps_least / _REACH:
        return f"no measured run has under {MEASURED.steps_least} steps"
    if pattern.interval > _REACH * MEASURED.interval_most:
        return f"no measured run merges as rarely as every {pattern.interval:,.0f} steps"
    if pattern.size < MEASURED.size_least / _REACH:
        return "no measured run has links this slow for its model"
    return None


def epoch_factors(pattern: MergePattern, kind: Kind | None) -> Range | None:
    """Return the range of the factor, without a `kind` over both; None outside the evidence."""
    if why_unknown(pattern):
        return None
    if kind is not None:
        return FIT.factors(pattern, kind)
    lows, highs = zip(*(FIT.factors(pattern, each) for each in KINDS), strict=True)
    return Range(min(lows), max(highs))
