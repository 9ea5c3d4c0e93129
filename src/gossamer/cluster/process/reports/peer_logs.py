"""What a process tells of its peers' speed, without flooding the run's log.

To find slow links, a run needs the bandwidth between its processes. So each reports that at which
it receives from each peer (`RateLog`): in its progress reports, and in events that become rarer as
the run goes on.

A process that waits for a slow peer looks hung, unless it says whom it is waiting for. `WaitLog`
decides when to log that, so that each reason appears only once.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.route import Route
from gossamer.events import Rates
from gossamer.printing import with_machine
from gossamer.runtime.membership.protocol import PAIRS_REPORTED, Busy, PairRate, Peer, most_telling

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


class WaitLog:
    """Produces the log lines that say which peer this process is waiting for, and why.

    There is one line for each piece of slow work that a peer announces, and one per silent peer.

    Args:
        role: the role of this process, "worker" or "syncer".
        deadline_s: the run's failure timeout.
    """

    def __init__(self, role: str, deadline_s: float) -> None:
        self._role = role
        self._after_s = deadline_s * 3 / 4  # `due` is called at least eight times per deadline
        self._logged: set[tuple[int, int, Busy | None]] = set()  # membership tests only
        self._position: Hashable = None
        self._since_s: dict[int, float] = {}  # by awaited peer

    def due(self, awaited: Sequence[Peer], position: Hashable, now_s: float) -> list[str]:
        """Return new log lines about awaited peers that are busy, or have been silent for long.

        Args:
            awaited: the peers from which this process expects a message.
            position: changes when this process makes progress; None while it trains.
        """
        before = self._since_s if position is not None and position == self._position else {}
        self._since_s = {peer.worker: before.get(peer.worker, now_s) for peer in awaited}
        self._position = position
        lines = []
        for peer in awaited:
            if peer.busy is not None:
                why = f"is {peer.busy.described()}"
                del self._since_s[peer.worker]
            elif (waited_s := now_s - self._since_s[peer.worker]) >= self._after_s:
                why = f"has sent nothing for {waited_s:.3g} s; it may be slow, or in its first step"
            else:
                continue
            if (work := (peer.worker, peer.incarnation, peer.busy)) not in self._logged:
                self._logged.add(work)
                who = with_machine(f"{peer.role} {peer.worker}", peer.machine)
                lines.append(f"this {self._role} waits for {who}, which {why}")
        return lines
