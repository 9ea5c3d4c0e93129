"""Reads the kernel's counts for the connections on which a site sends, in two phases.

While there is only one connection, they show what holds a single connection back. Later the link
may be full, which makes queues and loses packets by itself.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from statistics import fmean

from gossamer.cluster.net.tcp_usage import TcpUsage
from gossamer.cluster.probe.findings import TcpEvidence

Usages = Mapping[Hashable, TcpUsage]  # by connection


class TcpWatch:
    """Collects evidence from its creation on.

    Args:
        read: returns the usage of the open connections.
    """

    def __init__(self, read: Callable[[], Usages]) -> None:
        self._read = read
        self._at_start = read()
        self._alone: TcpUsage | None = None  # of the first connection, while it was the only one
        self._has_grown = False
        self._at_steady: Usages | None = None
        self._trips_s: list[float] = []  # since then

    def look(self) -> None:
        """Take a reading; call it several times in a second."""
        if self._at_steady is not None:
            self._trips_s += [usage.round_trip_s for usage in self._used_since(self._at_steady)]
        elif not self._has_grown:
            used = self._used_since(self._at_start)
            self._has_grown = len(used) > 1
            self._alone = used[0] if len(used) == 1 else self._alone

    def begin_steady(self) -> None:
        """Note that the number of connections has settled."""
        self._at_steady = self._read()

    def evidence(self) -> TcpEvidence | None:
        """Return what the kernel has counted; None if it tells nothing."""
        self.look()
        used = self._used_since(self._at_steady or {})
        if not used or not self._trips_s:
            return None
        alone = used if self._alone is None else [self._alone]
        return TcpEvidence(
            least_round_trip_s=min(usage.least_round_trip_s for usage in used),
            round_trip_s=fmean(self._trips_s),
            loss=_loss(used),
            window_limited=_window_limited(used),
            loss_alone=_loss(alone),
            window_limited_alone=_window_limited(alone),
            congestion_control=used[0].congestion_control,
        )

    def _used_since(self, earlier: Usages) -> list[TcpUsage]:
        usages = [usage.since(earlier.get(key)) for key, usage in self._read().items()]
        return [usage for usage in usages if usage.segments]


def _loss(usages: Sequence[TcpUsage]) -> float:
    return min(1.0, sum(u.repeated for u in usages) / sum(u.segments for u in usages))


def _window_limited(usages: Sequence[TcpUsage]) -> float:
    busy_s = sum(usage.busy_s for usage in usages)
    return min(1.0, sum(usage.window_limited_s for usage in usages) / busy_s) if busy_s else 0.0
