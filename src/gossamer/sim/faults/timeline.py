"""Fault windows on a time axis, generated lazily as far as they are queried."""

import bisect
import functools
import math
from abc import ABC, abstractmethod
from typing import NamedTuple

from gossamer.core.seeding import derive_seed
from gossamer.sim.clock import to_ns

SPAN = 1 << 63
draw = functools.lru_cache(maxsize=1 << 14)(derive_seed)  # uniform in [0, SPAN)


def exponential_ns(mean_s: float, seed: int, *key: int | str) -> int:
    """Return an exponential duration of at least one nanosecond."""
    return max(1, to_ns(-math.log((draw(seed, *key) + 0.5) / SPAN) * mean_s))


class Window(NamedTuple):
    """A fault lasts over [start_ns, end_ns). `factor` is how much slower a slow phase is."""

    start_ns: int
    end_ns: int
    factor: float = 1.0

    def covers(self, at_ns: int) -> bool:
        """Return whether it lasts at `at_ns`."""
        return self.start_ns <= at_ns < self.end_ns


class Timeline(ABC):
    """Windows in the order of their start; they may overlap."""

    is_empty = False

    def __init__(self) -> None:
        self._windows: list[Window] = []
        self._starts: list[int] = []
        self._ends_max: list[int] = []  # latest end among the windows so far

    @abstractmethod
    def _upcoming(self) -> Window | None:
        """Return the next window that is not laid out yet."""

    @abstractmethod
    def _pass(self, window: Window) -> None:
        """Advance to the window after the upcoming one."""

    def _extend(self, until_ns: int) -> None:
        """Lay out all windows that start before `until_ns`."""
        while (window := self._upcoming()) is not None and window.start_ns < until_ns:
            self._windows.append(window)
            self._starts.append(window.start_ns)
            self._ends_max.append(max([window.end_ns, *self._ends_max[-1:]]))
            self._pass(window)

    def overlapping(self, start_ns: int, end_ns: int) -> list[Window]:
        """Windows that share some time with [start_ns, end_ns)."""
        if self.is_empty:
            return []
        self._extend(end_ns)
        first = bisect.bisect_right(self._ends_max, start_ns)
        candidates = self._windows[first : bisect.bisect_left(self._starts, end_ns)]
        return [window for window in candidates if window.end_ns > start_ns]

    def covered_until(self, at_ns: int) -> int:
        """Return the end of the windows that cover `at_ns`; `at_ns` itself where there is none."""
        if self.is_empty:
            return at_ns
        while covering := self.overlapping(at_ns, at_ns + 1):  # one may follow on the other
            at_ns = max(window.end_ns for window in covering)
        return at_ns

    def next_start(self, after_ns: int) -> Window | None:
        """The first window that starts after `after_ns`."""
        self._extend(after_ns + 1)
        index = bisect.bisect_right(self._starts, after_ns)
        if index == len(self._starts):
            upcoming = self._upcoming()
            if upcoming is None:
                return None
            self._extend(upcoming.start_ns + 1)
        return self._windows[index]

    def next_boundary(self, after_ns: int) -> int | None:
        """The first start or end of a window after `after_ns`."""
        if self.is_empty:
            return None
        boundaries = [window.end_ns for window in self.overlapping(after_ns, after_ns + 1)]
        following = self.next_start(after_ns)
        if following is not None:
            boundaries.append(following.start_ns)
        return min(boundaries, default=None)
