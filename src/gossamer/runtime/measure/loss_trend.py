"""The recent training loss beside its best earlier level, for an alert on a rising loss.

The windows count rounds, so that one rule suits rounds of any length.
"""

from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

_RECENT, _LEVEL, _LEVEL_LEAST, _NOISE = 3, 10, 5, 30  # rounds


class LossTrend(NamedTuple):
    """The lowest of the last losses, the lowest moving median before, and the noise there."""

    recent: float
    baseline: float
    noise: float


def loss_trend(losses: Sequence[float]) -> LossTrend | None:
    """Return the trend of successive rounds' losses; None if they are too few."""
    ends = range(_LEVEL_LEAST, len(losses) - _RECENT + 1)
    if not ends:
        return None
    baseline, end = min((median(losses[max(0, end - _LEVEL) : end]), end) for end in ends)
    changes = [b - a for a, b in pairwise(losses[max(0, end - _NOISE) : end])]
    slope = median(changes)  # a steady fall is no noise
    return LossTrend(min(losses[-_RECENT:]), baseline, median(abs(c - slope) for c in changes))
