"""Announcements of transfers of weights, which can take as long as many merges.

The process that needs a transfer wraps it in `announced`. A transfer of over `QUIET_S` then states
its purpose, size and time, and shows its progress. This only observes: it sends nothing, resumes no
task, and is on no tape. Downloads show theirs in the same way, by `local_transfers` in an event
loop, and else by `announced_by_thread`.
"""

import asyncio
import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from gossamer.core.units import format_bytes, format_duration
from gossamer.notices import notify

QUIET_S = 10.0
WEIGHTS_BYTES = "weights_bytes"  # this and the next have a record for each transfer
WEIGHTS_S = "weights_s"
WEIGHTS_WAIT_S = "weights_wait_s"  # likewise, of those that the process has waited for

_LOOK_EVERY_S = 2.5
_LINES = 10  # of progress in a transfer, within the following pauses
_PAUSE_LEAST_S = 15.0
_PAUSE_MAX_S = 300.0
_MEASURED_BYTES = 1 << 14  # fewer may be only requests and reports
_UNCONFIRMED_SHARE_MAX = 0.99  # the link's count includes other messages


def _call_later(delay_s: float, callback: Callable[[], None]) -> asyncio.Handle:
    return asyncio.get_running_loop().call_later(delay_s, callback)


@dataclass(frozen=True)
class Observer:
    """A runtime's means to follow one process's transfers; by default nothing is shown.

    Args:
        name: of the process, such as "worker 1".
        say: shows a line, given its notice's code and its text.
        link_bytes: returns the bytes that the process has received so far, and those sent.
        size_scale: the simulated model's size, as a multiple of the real one's.
    """

    name: str = "this process"
    say: Callable[[str, str], None] = lambda code, text: None
    link_bytes: Callable[[], tuple[int, int]] = lambda: (0, 0)
    call_later: Callable[[float, Callable[[], None]], asyncio.Handle] = _call_later
    size_scale: float = 1.0


class WeightTransfer:
    """One transfer under way; see `announced`."""

    def __init__(
        self, observer: Observer, purpose: str, num_bytes: float, *, blocks: bool, remedy: str
    ) -> None:
        self.purpose = purpose
        self.num_bytes = num_bytes * observer.size_scale
        self.blocks = blocks
        self.confirmed_bytes = 0.0
        self._observer = observer
        self._is_abandoned = False
        self._remedy = remedy
        self._now_s = asyncio.get_running_loop().time
        self._began_s = self._now_s()
        self._link_bytes = observer.link_bytes()  # when the last piece was complete
        self._shown_s: float | None = None
        self._timer = observer.call_later(_LOOK_EVERY_S, self._look)

    def advance(self, num_bytes: float) -> None:
        """Count a piece that is complete."""
        self.confirmed_bytes += num_bytes * self._observer.size_scale
        self.num_bytes = max(self.num_bytes, self.confirmed_bytes)
        self._link_bytes = self._observer.link_bytes()

    def expect(self, num_bytes: float) -> None:
        """Correct the size: so many bytes are still to come after the complete pieces."""
        self.num_bytes = self.confirmed_bytes + num_bytes * self._observer.size_scale

    def abandon(self) -> None:
        """Note that the transfer ends incomplete, although no error is raised."""
        self._is_abandoned = True

    def seconds(self) -> float:
        """Return the time since the transfer began."""
        return self._now_s() - self._began_s

    def moved_bytes(self) -> float:
        """Return the bytes of the complete pieces, and an estimate for the one under way."""
        missing = self.num_bytes - self.confirmed_bytes
        under_way = min(self._unconfirmed_bytes(), _UNCONFIRMED_SHARE_MAX * missing)
        return self.confirmed_bytes + under_way

    def _unconfirmed_bytes(self) -> int:
        counts = zip(self._observer.link_bytes(), self._link_bytes, strict=True)
        return max(0, *(now - before for now, before in counts))

    def left_s(self) -> float | None:
        """Return the time that is left at the rate so far; None while that is unknown."""
        moved = self.moved_bytes()
        exceeds_size = self.confirmed_bytes + self._unconfirmed_bytes() > self.num_bytes
        if moved < _MEASURED_BYTES or exceeds_size or math.isinf(self.num_bytes):
            return None
        return (self.num_bytes - moved) * self.seconds() / moved

    def end(self, *, is_complete: bool) -> None:
        """Stop following the transfer, and say how it has ended if it was shown."""
        self._timer.cancel()
        if self._shown_s is not None:
            outcome = "has finished" if is_complete and not self._is_abandoned else "has stopped"
            took = format_duration(self.seconds())
            self._say("transfer_ended", f"{outcome} {self.purpose} after {took}")

    def _look(self) -> None:
        self._timer = self._observer.call_later(_LOOK_EVERY_S, self._look)
        expected_s = self.seconds() + (self.left_s() or 0.0)
        pause_s = min(max(expected_s / _LINES, _PAUSE_LEAST_S), _PAUSE_MAX_S)
        if self._shown_s is None:
            if expected_s > QUIET_S:
                self._say("transfer", "; ".join(filter(None, [self.line(), self._remedy])))
        elif self._now_s() - self._shown_s >= pause_s:
            self._say("transfer_progress", self.line())

    def line(self) -> str:
        """Return its purpose and progress, in words that continue a process's name."""
        size = format_bytes(self.moved_bytes())
        if math.isfinite(self.num_bytes):
            size += f" of {format_bytes(self.num_bytes)}"
        left_s = self.left_s()
        if left_s is None:
            return f"is {self.purpose}: {size} after {format_duration(self.seconds())}"
        return f"is {self.purpose}: {size}, about {format_duration(left_s)} left"

    def _say(self, code: str, text: str) -> None:
        self._shown_s = self._now_s()
        self._observer.say(code, f"{self._observer.name} {text}")


class Transfers:
    """The transfers of weights of one process; for its event loop's thread.

    Args:
        record: adds a value to the process's records of a name.
    """

    def __init__(self, record: Callable[[str, float], None]) -> None:
        self.observer = Observer()
        self.under_way: list[WeightTransfer] = []
        self._record = record

    @contextmanager
    def announced(
        self, purpose: str, num_bytes: float, *, blocks: bool = True, remedy: str = ""
    ) -> Iterator[WeightTransfer]:
        """See the function `announced`."""
        transfer = WeightTransfer(self.observer, purpose, num_bytes, blocks=blocks, remedy=remedy)
        self.under_way.append(transfer)
        is_complete = False
        try:
            yield transfer
            is_complete = True
        finally:
            self.under_way.remove(transfer)
            transfer.end(is_complete=is_complete)
            if transfer.confirmed_bytes or transfer.seconds() > QUIET_S:
                self._record(WEIGHTS_BYTES, transfer.confirmed_bytes)
                self._record(WEIGHTS_S, transfer.seconds())
                if blocks:
                    self._record(WEIGHTS_WAIT_S, transfer.seconds())


class HasTransfers(Protocol):
    """The part of a process's `Context` that `announced` needs."""

    @property
    def transfers(self) -> Transfers:
        """The process's transfers of weights."""


def announced(
    ctx: HasTransfers, purpose: str, num_bytes: float, *, blocks: bool = True, remedy: str = ""
) -> AbstractContextManager[WeightTransfer]:
    """Return the context of a transfer of weights, in which each piece is passed to `advance`.

    Args:
        purpose: continues "worker 1 is", as in "fetching the first weights".
        num_bytes: of the real tensors; a simulation scales them.
        blocks: False if the process goes on with its work meanwhile.
        remedy: tells the user how to avoid the transfer.
    """
    return ctx.transfers.announced(purpose, num_bytes, blocks=blocks, remedy=remedy)


def local_transfers(moved_bytes: Callable[[], int] = lambda: 0) -> Transfers:
    """Return the transfers of code without a `Context`, which are shown as notices.

    Args:
        moved_bytes: measures the progress, unless the caller passes its pieces to `advance`.
    """
    transfers = Transfers(record=lambda name, value: None)
    say = partial(notify, severity="info")
    transfers.observer = Observer("this machine", say, lambda: (moved_bytes(), 0))
    return transfers


@contextmanager
def announced_by_thread(
    purpose: str, num_bytes: float, moved_bytes: Callable[[], int] = lambda: 0
) -> Iterator[WeightTransfer]:
    """Announce one of the `local_transfers` for code that blocks; infinite bytes are unknown."""
    begun = Future[WeightTransfer]()
    ended = Future[None]()

    async def follow() -> None:
        with local_transfers(moved_bytes).announced(purpose, num_bytes) as transfer:
            begun.set_result(transfer)
            await asyncio.wrap_future(ended)

    loop = asyncio.new_event_loop()  # here, so that its failure is the caller's
    run = partial(asyncio.run, follow(), loop_factory=lambda: loop)
    thread = threading.Thread(target=copy_context().run, args=[run], daemon=True)
    thread.start()
    try:
        yield begun.result()
    except BaseException:
        begun.result().abandon()
        raise
    finally:
        ended.set_result(None)
        thread.join()
