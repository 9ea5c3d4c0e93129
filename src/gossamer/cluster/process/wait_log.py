"""Decides when a process logs which peer it is waiting for."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from gossamer.membership.protocol import Busy, Peer
from gossamer.printing import with_machine


class WaitLog:
    """Yields one log line for each work that a peer is busy with, and one for each slow peer.

    Args:
        role: the role of this process.
        deadline_s: the deadline of the run.
    """

    def __init__(self, role: str, deadline_s: float) -> None:
        self._role = role
        self._after_s = deadline_s * 3 / 4  # it is asked at least eight times in a deadline
        self._logged: set[tuple[int, int, Busy | None]] = set()  # membership tests only
        self._position: Hashable = None
        self._since_s: dict[int, float] = {}  # by awaited peer

    def due(self, awaited: Sequence[Peer], position: Hashable, now_s: float) -> list[str]:
        """Return the lines to log now.

        Args:
            awaited: peers of which a message is awaited.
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
