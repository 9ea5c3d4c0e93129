"""The rate that payload achieves on each path while it is under way, as a real receiver sees it."""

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
        self._counted: dict[Flow, int] = {}  # bytes of the flows under way

    def begin(self, flow: Flow) -> None:
        """Note that a flow is under way."""
        if flow.traffic.is_scaled:
            path = self._paths[flow.src, flow.dst]
            if not path.flows:
                path.counted_ns = flow.started_ns
            path.flows += 1
            self._counted[flow] = 0

    def end(self, flow: Flow, now_ns: int) -> None:
        """Note that a flow has ended."""
        if flow in self._counted:
            self._count(flow, now_ns)
            self._paths[flow.src, flow.dst].flows -= 1
            del self._counted[flow]

    def _count(self, flow: Flow, now_ns: int) -> None:
        path, moved = self._paths[flow.src, flow.dst], flow.bytes_moved(now_ns)
        if flow.stalled_ns < 0:  # a link that is down is not a slow one
            path.num_bytes += moved - self._counted[flow]
            path.busy_ns += now_ns - path.counted_ns
        self._counted[flow] = moved
        path.counted_ns = now_ns

    def take(self, now_ns: int) -> dict[tuple[int, int], float]:
        """Return the bytes per second of each path; from now on, their past counts half."""
        for flow in self._counted:
            self._count(flow, now_ns)
        rates = {}
        for pair, path in self._paths.items():
            if path.busy_ns and path.num_bytes:
                rates[pair] = 1e9 * path.num_bytes / path.busy_ns
            path.num_bytes /= 2
            path.busy_ns /= 2
        return rates
