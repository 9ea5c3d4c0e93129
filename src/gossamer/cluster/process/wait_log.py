"""A process that waits for a slow peer looks hung, unless it says whom it is waiting for.

`WaitLog` decides when to log that, so that each reason appears only once.
"""

from collections.abc import Hashable, Sequence

from gossamer.printing import with_machine
from gossamer.runtime.membership.protocol import Busy, Peer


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
