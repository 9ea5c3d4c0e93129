"""The choice between chunks and lending for the payloads to one peer.

Chunks go over one connection and begin at once. Lending takes a round trip more, and as many
connections as the path needs. So the size from which it pays depends on the path, which only the
receiver measures: it sends `Advice` with its verdict on each lent payload. Time is passed in.
"""

from __future__ import annotations

import math

from gossamer.cluster.transport.growth import SHORT_S, PathState
from gossamer.cluster.transport.wire import Advice

_FACTOR = 16  # by which a path moves the usual size, up or down
_THIN_RATE = 2.5e6  # bytes per second; below it a request waits long in the link's queue
_SLOW_ROUND_TRIPS, _SLOW_S = 12, 1.0  # beside which one more round trip costs little
_HOLDS_S = 600.0  # chunks measure nothing, and the path may change meanwhile


def advice_for(path: PathState, line_rate: float) -> Advice:
    """Return what a receiver advises, from what it has measured of the path to it.

    Args:
        line_rate: of all its paths together; one that shares a link is not thin for that.
    """
    if path.connections > 1:
        return Advice.LEND_MORE
    if path.rate is None or not path.is_settled:
        return Advice.NONE
    return Advice.LEND_LESS if max(path.rate, line_rate) < _THIN_RATE else Advice.AS_USUAL


class Lending:
    """A sender's choice between chunks and lending, for its path to one peer."""

    def __init__(self) -> None:
        self._round_trip_s = math.inf
        self._advice = Advice.NONE
        self._advised_at = -math.inf

    def factor(self, now: float) -> float:
        """Return by how much to multiply the size above which payloads are lent."""
        advice = self._present(now)
        if advice is Advice.LEND_MORE:
            return 1 / _FACTOR
        return _FACTOR if advice is Advice.LEND_LESS else 1

    def note_round_trip(self, seconds: float) -> None:
        """Note the time from a message's header to the receiver's "go"."""
        self._round_trip_s = min(self._round_trip_s, seconds)

    def note_chunks(self, seconds: float, now: float) -> None:
        """Note how long a payload took in chunks; a slow one on a long path starts a trial."""
        is_slow = seconds > max(_SLOW_ROUND_TRIPS * self._round_trip_s, _SLOW_S)
        if is_slow and self._round_trip_s >= SHORT_S and self._present(now) is Advice.NONE:
            self._advice = Advice.LEND_MORE

    def note_advice(self, advice: Advice, now: float) -> None:
        """Note the advice that came with the verdict on a lent payload."""
        if advice is not Advice.NONE:
            self._advice = advice
            self._advised_at = now

    def _present(self, now: float) -> Advice:
        holds = self._advice is Advice.LEND_MORE or now - self._advised_at < _HOLDS_S
        return self._advice if holds else Advice.NONE
