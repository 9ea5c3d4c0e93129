"""Timing of transfers: a rate limiter, a rate meter, turns to write, and a stall watchdog."""

import asyncio
import math
import threading
from collections.abc import Awaitable, Callable

_CONTINUES_S = 0.1
"""A sender that returns within this time was busy or woken late: the link was not idle."""

_READ_LATE_S = 0.05
"""Bytes that are read up to this long after they arrived do not delay those behind them."""


class RateLimiter:
    """A rate limiter for one direction of a link, shared by all its transfers.

    Time is passed in, so that the arithmetic is exact and can be tested without waiting. Transfers
    are served in the order in which they ask, piece by piece, so that concurrent ones share the
    link evenly. It is thread-safe.

    Args:
        rate: bytes per second; None: unlimited.
    """

    def __init__(self, rate: float | None) -> None:
        self.rate = rate
        self._free_at = float("-inf")  # when all that was asked for so far has passed
        self._last_use = float("-inf")
        self._lock = threading.Lock()

    def unless(self, is_unlimited: bool) -> RateLimiter:
        """Return this limiter, or one without a rate for an unlimited message."""
        return RateLimiter(None) if is_unlimited else self

    def send(self, num_bytes: int, now: float) -> float:
        """Return when the last of `num_bytes` that are ready now will have left.

        An idle link earns no credit. If the sender was merely woken late, the link continues where
        it was, which keeps the long-term rate exact.
        """
        if self.rate is None:
            return now
        with self._lock:
            if now - max(self._free_at, self._last_use) > _CONTINUES_S:
                self._free_at = now
            self._free_at += num_bytes / self.rate
            self._last_use = now
            return self._free_at

    def receive(self, num_bytes: int, now: float) -> float:
        """Return when `num_bytes` that are all here now may count as received.

        They arrived while they were being sent, so a link that was free meanwhile adds no delay.
        """
        if self.rate is None:
            return now
        with self._lock:
            self._free_at = max(self._free_at + num_bytes / self.rate, now - _READ_LATE_S)
            return max(self._free_at, now)

    def charge(self, num_bytes: int, now: float) -> None:
        """Let `num_bytes` pass at once, and delay all other transfers by their duration."""
        if self.rate is not None:
            with self._lock:
                self._free_at = max(self._free_at, now) + num_bytes / self.rate

    def is_busy(self, now: float) -> bool:
        """Return whether bytes are passing, or have just passed."""
        return now - self._free_at < _CONTINUES_S

    def piece_bytes(self, seconds: float) -> float:
        """Return the bytes that pass in `seconds`."""
        return float("inf") if self.rate is None else self.rate * seconds


class Meter:
    """Measures the recent rate of a link, and when bytes last moved. Time is passed in."""

    def __init__(self) -> None:
        self.moved_at = float("-inf")
        self._recent_bytes = 0.0
        self.total_bytes = 0

    def add(self, num_bytes: int, now: float) -> None:
        """Count bytes that have moved."""
        if num_bytes > 0:
            self.total_bytes += num_bytes
            self._recent_bytes = self.recent_bytes(now) + num_bytes
            self.moved_at = now

    def recent_bytes(self, now: float) -> float:
        """Return the bytes of about the last second: at a steady rate, that rate."""
        return self._recent_bytes * math.exp(self.moved_at - now)


class WriteTurn:
    """One message's turn to write to a peer.

    Messages that were written concurrently would share the link and all complete at the end.
    Written one after the other, the first completes early and can be processed.
    """

    def __init__(self, lock: asyncio.Lock) -> None:
        self._lock = lock
        self._state = "wanted"

    async def take(self, period_s: float, meanwhile: Callable[[], Awaitable[None]]) -> None:
        """Wait for the turn, and call `meanwhile` after each period."""
        acquiring = asyncio.ensure_future(self._lock.acquire())
        try:
            while not (await asyncio.wait([acquiring], timeout=period_s))[0]:
                await meanwhile()
        except BaseException:  # mostly a cancellation: a leaked lock would block the link
            if acquiring.done():
                self._lock.release()
            acquiring.cancel()
            raise
        if self._state == "ended":
            self._lock.release()
        else:
            self._state = "held"

    def end(self) -> None:
        """Pass the turn to the next message; further calls do nothing."""
        if self._state == "held":
            self._lock.release()
        self._state = "ended"


class Watchdog:
    """Calls `on_stall` if `feed` is not called for `period_s`.

    A process that was frozen itself (stopped, or starved of its core) has seen nothing of its
    peers' progress: it gives them one more period.

    Args:
        is_excused: called with the time of the last `feed` when a period is over, and then
            repeatedly for as long as it returns True, which means that this is no stall.
    """

    def __init__(
        self,
        period_s: float,
        on_stall: Callable[[], object],
        is_excused: Callable[[float], bool] = lambda fed_at: False,
    ) -> None:
        self._period_s = period_s
        self._on_stall = on_stall
        self._is_excused = is_excused
        self._loop = asyncio.get_running_loop()
        self.tripped = False
        self.fed_at = self._loop.time()
        self._due = self.fed_at + period_s
        self._timer = self._loop.call_at(self._due, self._check)

    def feed(self) -> None:
        """Record progress."""
        self.fed_at = self._loop.time()

    def stop(self) -> None:
        """Stop the watchdog."""
        self._timer.cancel()

    def _check(self) -> None:
        now = self._loop.time()
        if now - self._due > self._period_s / 4:
            self.fed_at = now
        self._due = self.fed_at + self._period_s
        if self._due <= now:
            if not self._is_excused(self.fed_at):
                self.tripped = True
                self._on_stall()
                return
            self._due = now + self._period_s / 8
        self._timer = self._loop.call_at(self._due, self._check)
