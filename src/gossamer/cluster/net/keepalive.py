"""The keepalive of a link, which grows with the link's delay, and the timeouts that follow it.

A router's queue of several seconds looks like an interruption to a fixed timeout. So no timeout on
a link is shorter than four times the longest recent delay that `silence` has measured there. On a
quiet link that is less than the run's `network.keepalive`, and changes nothing.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import ClassVar

GROWN_MAX_S = 60.0
_DELAYS = 4  # a timeout covers a round trip, and a packet that is lost twice
_DELAY_LEAST_S = 0.5  # a shorter one may be that of a busy machine
_FULL_QUEUE_S = 1.0  # no quiet link has so long a round trip
_FULL_QUEUE_FACTOR = 3
_HALF_LIFE_S = 30.0  # of a measured delay; a queue empties now and then, and fills again


class Keepalive:
    """The keepalive of the connections to one peer.

    Args:
        least_s: the run's `network.keepalive`.

    Attributes:
        delay_s: the longest recent delay.
        lost_after_s: the silence for which a connection was closed; None once the peer is heard.
        doubles_next_attempt: the last attempt to connect has had no answer in the usual time.
        longest_delay_s: the longest `delay_s` among all open connections of this process.
    """

    longest_delay_s: ClassVar[float] = 0.0

    def __init__(self, least_s: float) -> None:
        self.least_s = least_s
        self.delay_s = 0.0
        self.lost_after_s: float | None = None
        self.doubles_next_attempt = False
        self._heard_at_s = 0.0

    @property
    def seconds(self) -> float:
        """Return the present keepalive."""
        return self.grown(self.least_s)

    @property
    def has_full_queue(self) -> bool:
        """Return whether the link's recent delay is that of a full queue."""
        return self.delay_s > _FULL_QUEUE_FACTOR * _FULL_QUEUE_S

    def grown(self, timeout_s: float) -> float:
        """Return a timeout, lengthened as this link's delay demands."""
        return grown_by(self.delay_s, timeout_s)

    def note_delay(self, delay_s: float, now_s: float) -> None:
        """Note the delay of a sign of life. Only then do older delays fade."""
        faded_s = self.delay_s * 0.5 ** (max(0.0, now_s - self._heard_at_s) / _HALF_LIFE_S)
        self.delay_s = max(delay_s, faded_s)
        self._heard_at_s = now_s

    def note_answer(self) -> None:
        """Note that the peer has sent bytes."""
        self.lost_after_s = None
        self.doubles_next_attempt = False


def delay_of(round_trip_s: float) -> float:
    """Return the delay to expect on a connection with this round trip.

    A full queue drops a packet several times in a row, and TCP doubles its wait after each loss.
    """
    return round_trip_s * (_FULL_QUEUE_FACTOR if round_trip_s > _FULL_QUEUE_S else 1)


def grown_by(delay_s: float, timeout_s: float) -> float:
    """Return a timeout, lengthened for a link with this delay."""
    if delay_s < _DELAY_LEAST_S:
        return timeout_s
    return max(timeout_s, min(_DELAYS * delay_s, GROWN_MAX_S))


def grown(timeout_s: float) -> float:
    """Return a timeout, lengthened for this process's busiest link. Any thread may call this.

    It is for a connection that has no measurements of its own yet.
    """
    return grown_by(Keepalive.longest_delay_s, timeout_s)


@asynccontextmanager
async def growing_timeout(timeout_s: Callable[[], float]) -> AsyncIterator[None]:
    """Act as `asyncio.timeout`, but call `timeout_s` again when the time is up.

    A queue may fill during the wait.
    """
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        due_s = began_s + timeout_s()
        if due_s > loop.time():
            timer = loop.call_at(due_s, check)
        else:
            timeout.reschedule(due_s)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_at(began_s + timeout_s(), check)
        try:
            yield
        finally:
            timer.cancel()
