"""The rate that payload from one peer achieves while it is under way.

The receiver measures, as only it knows when a payload has room. Payloads that are under way
together share the link, so their common time counts once. Time is passed in.
"""

import math
from typing import Any

MEASURED_BYTES_LEAST = 1 << 14  # a smaller payload is read at once, whatever the link's rate

_RECENT_S = 30.0  # of time under way, after which a measurement has lost most of its weight
_PERIODS_KEPT = 64  # a period is reported when it ends, or by a site's ranks a little later


class Throughput:
    """Sums the bytes from one peer, and the time in which any of them were under way.

    Attributes:
        num_bytes, seconds: the sums since this process began.
    """

    def __init__(self) -> None:
        self.num_bytes = 0
        self.seconds = 0.0
        self._recent_bytes = 0.0
        self._recent_s = 0.0
        self._periods: list[tuple[float, float]] = []  # the newest that are counted; disjoint

    def saved(self) -> list[Any]:
        """Return the state that `recent_rate` depends on, as JSON."""
        return [self._recent_bytes, self._recent_s, list(self._periods)]

    def load(self, saved: list[Any]) -> None:
        """Restore the state that `saved` has returned."""
        self._recent_bytes, self._recent_s, periods = saved
        self._periods = [(start, end) for start, end in periods]

    def add(self, num_bytes: int, since: float, until: float) -> None:
        """Count bytes that have arrived in a period, which may overlap earlier ones."""
        met = [(start, end) for start, end in self._periods if start <= until and since <= end]
        whole = min([since, *(start for start, _ in met)]), max([until, *(end for _, end in met)])
        more_s = max(whole[1] - whole[0] - sum(end - start for start, end in met), 0.0)
        apart = [period for period in self._periods if period not in met]
        self._periods = sorted([*apart, whole])[-_PERIODS_KEPT:]
        self.num_bytes += num_bytes
        self.seconds += more_s
        kept = math.exp(-more_s / _RECENT_S)
        self._recent_bytes = kept * self._recent_bytes + num_bytes
        self._recent_s = kept * self._recent_s + more_s

    @property
    def recent_rate(self) -> float | None:
        """Return the bytes per second of the newest transfers; None before the first."""
        return self._recent_bytes / self._recent_s if self._recent_s > 0 else None
