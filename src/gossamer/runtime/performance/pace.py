"""The time that is left of a run, from its recent pace. Every figure that users see comes from it.

The timed work is cut into five parts. The first is left out, as it may be a warm-up. The slowest of
the others counts as the second slowest, so a single stall is ignored, and waits that come again,
such as evaluations, are not.
"""

from bisect import bisect_left
from itertools import pairwise
from typing import NamedTuple

_PARTS = 5
_PARTS_LEAST = 3
_TIMED_S = 20.0  # for which work is timed before an estimate, or else for this share of it:
_TIMED_SHARE = 0.1
_RECENT_SHARE = 0.25  # of the whole work; older points are forgotten
_RESOLUTION = 200  # points are kept apart by the timed work divided by this


class _Point(NamedTuple):
    share: float
    time_s: float


class Pace:
    """Follows some work, and estimates the time that its rest takes."""

    def __init__(self) -> None:
        self._points: list[_Point] = []  # by share

    def note(self, share: float, now_s: float) -> None:
        """Note the share of the work that is done, from 0 to 1. Undone work counts as a stall."""
        points = self._points
        while points and points[-1].share > share:
            points.pop()
        if points and points[-1].share == share:
            return
        if len(points) > _PARTS:
            least_gap = (share - points[0].share) / _RESOLUTION
            if points[-1].share - points[-2].share < least_gap:
                points.pop()
        points.append(_Point(share, now_s))
        while len(points) > _PARTS + 1 and share - points[1].share >= _RECENT_SHARE:
            del points[0]

    def left_s(self) -> float | None:
        """Return the time for the rest of the work; None until enough has been timed."""
        whole_s = self.whole_s()
        if whole_s is None or not self._is_timed():
            return None
        return max(0.0, 1 - self._points[-1].share) * whole_s

    def whole_s(self) -> float | None:
        """Return the time of all the work at the recent pace, however briefly that was timed."""
        parts = self._parts()
        if len(parts) < _PARTS_LEAST:
            return None
        _, *steady = parts
        *_, second_slowest, _ = sorted(seconds / work for work, seconds in steady)
        timed_s = sum(min(seconds, work * second_slowest) for work, seconds in steady)
        return max(0.0, timed_s) / sum(work for work, _ in steady)

    def _is_timed(self) -> bool:
        first, last = self._points[0], self._points[-1]
        return last.time_s - first.time_s >= _TIMED_S or last.share - first.share >= _TIMED_SHARE

    def _parts(self) -> list[tuple[float, float]]:
        """Return the work and the seconds of each part; there are fewer if points are scarce."""
        points = self._points
        if len(points) > _PARTS + 1:
            first = points[0].share
            timed = points[-1].share - first
            within = (self._nearest(first + timed * part / _PARTS) for part in range(1, _PARTS))
            points = sorted({points[0], *within, points[-1]})
        return [(end.share - at.share, end.time_s - at.time_s) for at, end in pairwise(points)]

    def _nearest(self, share: float) -> _Point:
        after = bisect_left(self._points, share, lo=1, key=lambda point: point.share)
        return min(self._points[after - 1 : after + 1], key=lambda point: abs(point.share - share))
