"""The rate that payload achieves on each path while it is under way, as a real receiver sees it."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from gossamer.sim.network.flow import Flow


@dataclass(slots=True)
class _Path:
    flows: int = 0  # under way; their common time counts once
    counted_ns: int = 0
    num_bytes: float = 0.0
    busy_ns: float = 0.0


class RateMeter:
    """Sums the bytes and the busy time of each path."""

    def __init__(self) -> None:
        self._paths: defaultdict[tuple[int, int], _Path] = defaultdict(_Path)

    def begin(self, flow: Flow) -> None:
        """Note that a flow is under way."""
        if flow.traffic.is_scaled:
            path = self._paths[flow.src, flow.dst]
            if not path.flows:
                path.counted_ns = flow.started_ns
            path.flows += 1

    def end(self, flow: Flow, num_bytes: int, now_ns: int) -> None:
        """Note that a flow has ended after so many bytes."""
        if flow.traffic.is_scaled:
            path = self._paths[flow.src, flow.dst]
            path.flows -= 1
            if flow.stalled_ns < 0:  # a link that is down is not a slow one
                path.num_bytes += num_bytes
                path.busy_ns += now_ns - path.counted_ns
            path.counted_ns = now_ns

    def take(self) -> dict[tuple[int, int], float]:
        """Return the bytes per second of each path; from now on, their past counts half."""
        rates = {}
        for pair, path in self._paths.items():
            if path.busy_ns and path.num_bytes:
                rates[pair] = 1e9 * path.num_bytes / path.busy_ns
            path.num_bytes /= 2
            path.busy_ns /= 2
        return rates
