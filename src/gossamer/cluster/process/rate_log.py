"""To find slow links, a run needs the bandwidth between its processes, without flooding its log.

Each process reports the bandwidth at which it receives from each peer: in its progress reports, and
in events that become rarer as the run goes on.
"""

from collections.abc import Callable
from typing import Any

from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.route import Route
from gossamer.events import Rates
from gossamer.runtime.membership.protocol import PAIRS_REPORTED, PairRate, most_telling

_PAUSE_LEAST_S, _PAUSE_MAX_S = 5.0, 900.0
_PAUSE_SHARE = 0.25  # of the time so far: all pairs of a run in each round would fill its log


class RateLog:
    """Reports the bandwidth at which this process receives from each peer.

    Its "rates" events have the bytes and seconds from each peer since the process began.

    Args:
        name: the name of this process, such as "worker 0".
        emit: called with the fields of each event.

    Attributes:
        newest: the fields of the last event; None before the first.
    """

    def __init__(
        self, transport: GrpcTransport, name: str, emit: Callable[[dict[str, Any]], None]
    ) -> None:
        self._transport = transport
        self._name = name
        self._emit = emit
        self._began_s: float | None = None
        self._due_s = float("-inf")
        self.newest: dict[str, Any] | None = None

    def _routes(self) -> list[Route]:
        """Return the routes to peers that have a bandwidth measurement, or are not direct."""
        return [r for r in self._transport.routes if r.achieved.seconds or r.path != "direct"]

    def busiest_s(self) -> float:
        """Return the longest time for which one peer's payloads have been under way to here."""
        return max((route.achieved.seconds for route in self._routes()), default=0.0)

    def for_report(self) -> dict[str, Any]:
        """Return the `ProgressReport` fields with the bandwidth from the most notable peers."""
        worker = self._transport.worker
        pairs = [
            PairRate(
                source=route.worker,
                destination=worker,
                bytes_per_s=route.achieved.recent_rate,
                path=route.path,
            )
            for route in self._routes()
        ]
        shown = most_telling(pairs, PAIRS_REPORTED)
        return {"pairs": shown, "pairs_left_out": len(pairs) - len(shown)}

    def emit_if_due(self, now_s: float) -> None:
        """Emit a bandwidth event if one is due and has new figures; the intervals grow."""
        if now_s >= self._due_s and self.emit():
            self._began_s = now_s if self._began_s is None else self._began_s
            pause_s = _PAUSE_SHARE * (now_s - self._began_s)
            self._due_s = now_s + min(max(pause_s, _PAUSE_LEAST_S), _PAUSE_MAX_S)

    def emit(self, *, always: bool = False) -> bool:
        """Emit an event with the bandwidth from each peer, and return whether one was emitted.

        Nothing is emitted without measurements, nor, unless `always`, if they have not changed.
        """
        sources = {
            route.label: {
                "bytes": route.achieved.num_bytes,
                "seconds": route.achieved.seconds,
                "path": route.path,
            }
            for route in self._routes()
        }
        is_known = self.newest is not None and sources == self.newest["sources"]
        if not sources or (is_known and not always):
            return False
        process = self._transport.process_id.hex()[:8]
        self.newest = dict(Rates(destination=self._name, process=process, sources=sources))
        self._emit(self.newest)
        return True
