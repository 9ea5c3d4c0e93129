"""The time that is left of some work, from its recent pace."""

from collections.abc import Sequence
from itertools import pairwise
from statistics import median_low

_PARTS = 5  # their median pace ignores a warm-up and a stall
_PARTS_LEAST = 3
_LEAST_S = 120.0  # for which work is timed, unless the next limit comes sooner
_REACH = 20  # the work that is left, as a multiple of the timed work
_REACH_WITHOUT_PARTS = 3


def seconds_left(points: Sequence[tuple[float, float]], work_left: float) -> float | None:
    """Return the time for the work that is left; None until enough has been timed.

    Args:
        points: the work that was done by then and a time, oldest first.
    """
    if not points:
        return None
    first, first_s = points[0]
    timed = points[-1][0] - first
    timed_s = points[-1][1] - first_s
    ends = [_nearest(points, first + timed * part / _PARTS) for part in range(_PARTS + 1)]
    paces = [
        (then_s - at_s) / (then - done)
        for (done, at_s), (then, then_s) in pairwise(ends)
        if then > done and then_s > at_s
    ]
    if len(paces) >= _PARTS_LEAST:
        is_enough = timed_s >= _LEAST_S or work_left <= _REACH * timed
    else:
        is_enough = bool(paces) and work_left <= _REACH_WITHOUT_PARTS * timed
    return work_left * median_low(paces) if is_enough else None


def _nearest(points: Sequence[tuple[float, float]], done: float) -> tuple[float, float]:
    return min(points, key=lambda point: abs(point[0] - done))
